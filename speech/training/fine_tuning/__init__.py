"""What the fine-tuning of any pretrained recognizer needs: its texts, batches and adapters."""
