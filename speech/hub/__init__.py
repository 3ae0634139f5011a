"""Pretrained speech networks of others, as pure functions of their own weights."""
