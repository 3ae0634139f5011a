"""Scaled dot-product attention; `core.layers.attention` describes its arrays."""
