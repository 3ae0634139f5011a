"""Convolutions with weights that stay packed in 4 or 8 bits.

The XLA form needs the quantizers, and so is in `quantization._tracing.convolutions`.
"""
