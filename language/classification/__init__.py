"""Text classifiers: their files, losses and training."""
