"""Traced programs with weights in codes: which part of a weight meets what, and their product."""
