"""Trained transducers and their files: the papers' RNN-T, and users' own modules."""
