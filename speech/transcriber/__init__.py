"""A transducer's features and searches on the host, with networks in NumPy or ONNX Runtime.

Each export holds a copy of this package and of `speech.pipeline`, so neither may import JAX.
"""
