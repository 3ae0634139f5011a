"""Moves what follows a native product or convolution into the kernels, in programs for inference.

XLA fuses nothing into a foreign call, so each bias, activation and normalization would be another
pass through memory. `program.fuse` rewrites a traced function in three stages:

    cpu_equations   lists the equations that a CPU would run, without calls and other platforms
    idioms          recognizes activations and layer normalizations among them
    epilogues       follows each product to its bias, factor, residual and activation

`inference` decides for each call of a network whether its program may be fused.
"""
