"""Translation by an encoder-decoder Transformer."""
