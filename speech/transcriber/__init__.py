"""Speech recognition without JAX: NumPy, ONNX Runtime and soundfile only.

This package and the `speech` modules it imports are copied into each export, so that an exported
folder is self-contained.
"""
