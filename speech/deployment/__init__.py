"""Exports for other machines: ONNX, StableHLO, and small folders of hybrids."""

from ...core.moved_names import keep_attributes as _keep_attributes

_keep_attributes(__name__)
