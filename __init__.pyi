from . import core as core
from . import language as language
from . import physics as physics
from . import speech as speech
from . import vision as vision
from .core.gossip import consensus_distance as consensus_distance
from .core.gossip import delay_by_one as delay_by_one
from .core.gossip import dpsgd as dpsgd
from .core.gossip import topology as topology
from .core.gossip.local_sgd import local_steps as local_steps
from .core.gradient_compression import power_sgd as power_sgd
from .core.gradient_compression import scalecom as scalecom
from .core.gradient_compression import sparse_adamw as sparse_adamw
from .core.gradient_compression import sparse_sgd as sparse_sgd
from .core.gradient_compression.low_rank import low_rank as low_rank
from .core.learners import average as average
from .core.learners import parallelize as parallelize
from .core.learners import replicate as replicate
from .core.quantization import Policy as Policy
from .core.quantization import deployed as deployed
from .core.quantization import distill as distill
from .core.quantization import load_pretrained as load_pretrained
from .core.quantization import quantize as quantize
from .core.quantization import quantize_pretrained as quantize_pretrained
from .core.training import init_state as init_state
from .core.training import train_step as train_step

__version__: str
