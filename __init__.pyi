# Section: Recommended: low-communication optimizers
from .core.gossip import dpsgd as dpsgd
from .core.gossip import topology as topology
from .core.gradient_compression import diloco as diloco
from .core.gradient_compression import sparse_adamw as sparse_adamw
from .core.gradient_compression import sparse_sgd as sparse_sgd

# isort: split
# Section: Recommended: multi-node training
from .core.asynchrony.peers.peer import join as join
from .core.mesh_nodes import across_nodes as across_nodes
from .core.mesh_nodes import from_checkpoint as from_checkpoint
from .core.mesh_nodes import make_mesh as make_mesh
from .core.mesh_nodes import mean_model as mean_model
from .core.mesh_nodes import measure_traffic as measure_traffic
from .core.mesh_nodes import per_node as per_node

# isort: split
# Section: Recommended: quantization
from .core.quantization import int4 as int4
from .core.quantization import load_pretrained as load_pretrained
from .core.quantization import mxfp4 as mxfp4
from .core.quantization import nvfp4 as nvfp4
from .core.quantization import pack_model as pack_model
from .core.quantization import q4_0 as q4_0
from .core.quantization import quantize as quantize
from .core.quantization import quantize_pretrained as quantize_pretrained
from .core.quantization import quantized_weights as quantized_weights

# isort: split
# Section: Building blocks: distributed training
from .core.gossip import consensus_distance as consensus_distance
from .core.gossip import delay_by_one as delay_by_one
from .core.gossip.local_sgd import local_steps as local_steps
from .core.gradient_compression import find_matrices as find_matrices
from .core.gradient_compression import low_rank_adamw as low_rank_adamw
from .core.gradient_compression import muloco as muloco
from .core.gradient_compression import power_sgd as power_sgd
from .core.gradient_compression import scalecom as scalecom
from .core.gradient_compression.low_rank import low_rank as low_rank
from .core.learners import average as average
from .core.learners import parallelize as parallelize
from .core.learners import replicate as replicate
from .core.mesh_nodes import count_skipped as count_skipped
from .core.mesh_nodes import from_dense as from_dense
from .core.training import init_state as init_state
from .core.training import train_step as train_step

# isort: split
# Section: Building blocks: quantization
from .core.onnx_graphs import from_onnx as from_onnx
from .core.quantization import Policy as Policy
from .core.quantization import deployed as deployed
from .core.quantization import distill as distill
from .core.quantization import low_bits as low_bits
from .core.quantization import round_weights as round_weights
from .core.quantization import straight_through as straight_through
from .core.quantization import trainable as trainable

# isort: split
# Section: Warnings
from .core.guards.user_warnings import GossamerUserWarning as GossamerUserWarning

# isort: split
# Section: Packages
from . import core as core
from . import language as language
from . import physics as physics
from . import speech as speech
from . import testing as testing
from . import vision as vision

__version__: str
