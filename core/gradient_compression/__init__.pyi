from . import compressed_gossip as compressed_gossip
from . import error_feedback as error_feedback
from . import sparsification as sparsification
from .compressor import Compressor as Compressor
from .compressor import Reduced as Reduced
from .diloco_recipe import diloco as diloco
from .local_muon import muloco as muloco
from .low_rank import power_sgd as power_sgd
from .matrices import find_matrices as find_matrices
from .optimizers import low_rank_adamw as low_rank_adamw
from .optimizers import sparse_adamw as sparse_adamw
from .optimizers import sparse_sgd as sparse_sgd
from .sign import sign_compressor as sign_compressor
from .sparsification import clt_k as clt_k
from .sparsification import global_top_k as global_top_k
from .sparsification import gtop_k as gtop_k
from .sparsification import local_top_k as local_top_k
from .sparsification import random_k as random_k
from .sparsification import scalecom as scalecom

# isort: split
# Kept for programs of earlier releases, outside the reference.
from .sign import signs as signs
