"""Training of hybrid acoustic models: frame targets, batches and sequence losses."""
