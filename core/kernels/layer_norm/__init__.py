"""Layer normalization. The XLA form is the model's own, which `quantization.fusion` replaces."""
