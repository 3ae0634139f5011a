"""Pretrained networks in four bits: one call rounds them, another trains them after it."""
