"""Helpers for JAX itself: pytrees, jaxprs, mesh axes, devices and the compilation cache."""
