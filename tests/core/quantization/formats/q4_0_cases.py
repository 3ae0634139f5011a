"""The rounding of llama.cpp, by its own package."""

import gguf
import numpy as np

Q4_0 = gguf.GGMLQuantizationType.Q4_0


def by_gguf(matrix):
    """Returns a matrix ``[in, out]`` as llama.cpp stores and reads it."""
    rows = np.ascontiguousarray(np.asarray(matrix, np.float32).T)
    return gguf.dequantize(gguf.quantize(rows, Q4_0), Q4_0).T
