"""Fine-tuning of Whisper and Parakeet: batches, adapters, losses and reports."""
