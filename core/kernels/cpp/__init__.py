"""The native kernels: their C++ sources, their loader, and their calls from JAX and NumPy."""
