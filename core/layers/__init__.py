"""Layers as pure functions, which the fields share: attention and LSTM recurrence."""
