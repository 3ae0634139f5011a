from . import asynchrony as asynchrony
from . import attribution as attribution
from . import gossip as gossip
from . import gradient_compression as gradient_compression
from . import learners as learners
from . import learners_config as learners_config
from . import mesh_nodes as mesh_nodes
from . import onnx_graphs as onnx_graphs
from . import processes as processes
from . import quantization as quantization
from . import training as training

# isort: split
# Kept for programs of earlier releases, outside the reference.
from . import files as files
from . import hub as hub
from . import layers as layers
from . import runs as runs
