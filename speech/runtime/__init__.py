"""Packed recognizers in NumPy and native kernels; without JAX, for a quick start."""
