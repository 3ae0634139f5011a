"""Fine-tuning of Whisper: its trainable parameters and its loss."""
