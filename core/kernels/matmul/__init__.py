"""Matmuls with weights that stay packed in 4 or 8 bits."""
