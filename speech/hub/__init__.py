"""Third-party pretrained speech networks, as pure functions of their weights."""
