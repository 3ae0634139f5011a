"""The check of a GPU or TPU against the CPU, which ``gossamer check`` runs."""
