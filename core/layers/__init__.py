"""Layers that the fields share: attention, LSTM recurrence, and weights from PyTorch."""
