"""Fast arithmetic: integer matmuls, depthwise convolutions, and the native CPU kernels.

Those are for matmuls, attention and LSTMs; `library` runs them from NumPy, and `calls` from JAX.
"""
