"""Pretrained text networks of others."""
