"""Third-party pretrained text networks."""
