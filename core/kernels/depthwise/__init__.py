"""Depthwise convolutions with their channels last, for the primitive of `core.depthwise`.

`kernel` is the convolution's weight, and a tap is one of its spatial positions. `options` are the
parameters of `conv_general_dilated`.
"""
