"""Codes of weights in the layout that the kernels of `core.kernels` read."""

from ...moved_names import keep_attributes as _keep_attributes

_keep_attributes(__name__)
