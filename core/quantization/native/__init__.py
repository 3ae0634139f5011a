"""Native CPU kernels for integer products: `library` for NumPy, `packed_codes` for JAX."""
