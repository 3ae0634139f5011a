"""Quantization-aware training and integer inference, directed by one `Policy`.

A quantizer maps floats to low-bit integer codes and a scale; the policy assigns quantizers to
weights and activations. Integer products are exact, so the deployed model is the trained one.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
