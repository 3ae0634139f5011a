"""A transducer's features and searches on the host, with networks in NumPy or ONNX Runtime.

The greedy and the beam search also serve Parakeet, whose networks are compiled JAX programs.

Each export holds a copy of this package and of `speech.pipeline`, so neither may import JAX.
"""
