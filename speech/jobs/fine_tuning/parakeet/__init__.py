"""Fine-tuning of Parakeet: its frozen blocks, its trainable parameters and its loss."""
