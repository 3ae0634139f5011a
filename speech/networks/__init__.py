"""Flax modules of recognizers and language models, with their sites of quantization."""

from ...core.moved_names import keep_attributes as _keep_attributes

_keep_attributes(__name__)
