"""Flax modules of recognizers and language models, with their sites of quantization."""
