"""Networks in 2 to 8 bits: rounding of pretrained ones, training, and integer inference.

`quantize_pretrained` rounds a trained network, such as Whisper or a language model, from some
batches of inputs. `quantize` prepares any network for quantization-aware training under a `Policy`,
which assigns quantizers to weights and activations. A quantizer maps floats to integer codes and a
scale. Products of codes are exact, so the deployed model is the trained one.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
