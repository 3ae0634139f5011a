"""Training-data attribution for any pure ``loss(params, example) -> scalar``.

One convention throughout: scores are [queries, training examples], and a positive one supports the
query: training on the example lowers the query's explained quantity, such as its loss.

    gradient_dot, gradient_cosine, self_influence    at one set of parameters
    tracin, tracin_f                                 over checkpoints, over variants of the last
    influence_function                               with CG, LiSSA, Arnoldi or EKFAC
    metagradient_scores                              through the whole training
    sketch_gradients, nearest                        for many queries
    representer_scores                               of the last layer

All parameters count, whatever layer they belong to.
"""

from .blocks import Blocks as Blocks
from .blocks import Padding as Padding
from .checkpoints import tracin as tracin
from .checkpoints import tracin_f as tracin_f
from .curvature import Fisher as Fisher
from .curvature import GaussNewton as GaussNewton
from .curvature import Hessian as Hessian
from .directional import directional_scores as directional_scores
from .directional import example_gradients as example_gradients
from .directional import gradient_norms as gradient_norms
from .gradient_similarity import gradient_cosine as gradient_cosine
from .gradient_similarity import gradient_dot as gradient_dot
from .gradient_similarity import self_influence as self_influence
from .influence import influence_function as influence_function
from .influence import inverse_products as inverse_products
from .kronecker import EKFAC as EKFAC
from .representer import representer_scores as representer_scores
from .sketches import nearest as nearest
from .sketches import sketch_gradients as sketch_gradients
from .solvers import CG as CG
from .solvers import Arnoldi as Arnoldi
from .solvers import LiSSA as LiSSA
from .unrolling import metagradient_scores as metagradient_scores
from .unrolling import train_unrolled as train_unrolled
from .variants import continued_variants as continued_variants
from .variants import noisy_variants as noisy_variants
