"""Fine-tuning of Whisper: its data, batches, trainable parameters and loss."""
