"""Native CPU kernels for products, attention and LSTMs: `library` for NumPy, `calls` for JAX."""
