"""Third-party pretrained speech networks as pure functions, and the cache of their weights."""
