"""Modules of flax linen, flax nnx and equinox, which run their own code on quantized weights."""
