"""Recognition without JAX, for a quick start and for exports.

transcriber          features and searches in NumPy; each export holds a copy
numpy_*              the layers of `speech.networks`, in NumPy and native kernels
packed_*, trunk      the networks of a saved file, built from those layers
"""
