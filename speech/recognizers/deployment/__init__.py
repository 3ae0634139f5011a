"""Exports for other machines: ONNX, and small folders of hybrids."""
