"""Decodes image files, for classifiers and for self-contained models; `images` is the entry."""
