"""Packed models: `pack_model` makes them, `load_pretrained` opens them, `deployed` runs them."""
