from .function import OnnxNetwork as OnnxNetwork
from .function import from_onnx as from_onnx
