"""The native kernels: their C++ sources, the `library` that is built of them, and its `calls`."""
