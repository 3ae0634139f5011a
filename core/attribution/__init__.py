"""Training-data attribution for any pure ``loss(params, example) -> scalar``.

One convention throughout: scores are [queries, training examples], and a positive one supports the
query: training on the example lowers the query's explained quantity, such as its loss.

    gradient_dot, gradient_cosine, self_influence    at one set of parameters
    tracin                                           over checkpoints
    tracin_f, stepped_variants                       over variants of the final parameters
    influence_function                               with CG, LiSSA, Arnoldi or EKFAC
    metagradient_scores                              through the whole training
    sketch_gradients, nearest                        for many queries
    representer_scores                               of the last layer

All parameters count, whatever layer they belong to.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
