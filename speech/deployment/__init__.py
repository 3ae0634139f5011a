"""Exports for other machines: ONNX, StableHLO, and small folders of hybrids."""
