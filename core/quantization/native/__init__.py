"""Codes of weights in the layout that the kernels of `core.kernels` read."""
