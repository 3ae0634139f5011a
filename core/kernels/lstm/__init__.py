"""The recurrence of an LSTM, and its backpropagation through time.

`projected` is ``x W_x + b``, z is the gates' input, Q the quantizer of the hidden state and `slope`
its elementwise derivative. A prefix d marks a gradient. `core.layers.recurrence` joins the two
passes to a differentiable function.
"""
