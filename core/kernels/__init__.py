"""All kernels, and the choice between them and XLA.

Each operation has a folder, with its form in XLA (`xla`) and its kernels (`cpu`, `gpu`, `tpu`).
Kernels take plain arrays and have no derivatives; the callers define those. A *native* kernel is
C++ for a CPU, and those of GPUs and TPUs are written in Pallas.

    choice      decides, when a program is lowered, whether a kernel may run
    cpp         the sources of the native kernels, their loader and their calls from NumPy
    mosaic      instructions of NVIDIA's GPUs that Pallas does not offer
    integers    exact integer matmuls in XLA, and integers packed into bytes
    blas        limits the threads of NumPy's matmuls
"""
