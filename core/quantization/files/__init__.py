"""Files of quantized networks, and their sizes."""
