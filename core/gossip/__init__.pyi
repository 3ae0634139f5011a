from . import bias_correction as bias_correction
from . import hierarchical as hierarchical
from . import local_sgd as local_sgd
from . import mixing_analysis as mixing_analysis
from . import push_sum as push_sum
from . import topology as topology
from . import topology_algebra as topology_algebra
from . import topology_figures as topology_figures
from . import unroll as unroll
from .gossip import Form as Form
from .gossip import Order as Order
from .gossip import all_reduce as all_reduce
from .gossip import consensus_distance as consensus_distance
from .gossip import delay_by_one as delay_by_one
from .gossip import dpsgd as dpsgd
from .gossip import gradient_params as gradient_params
from .gossip import mix as mix
from .mixing_matrix import Topology as Topology

# isort: split
# Kept for programs of earlier releases, outside the reference.
from .gossip import DelayState as DelayState
from .gossip import MixState as MixState
from .gossip import mix_by as mix_by
