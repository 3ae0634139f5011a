"""Post-training quantization, quantization-aware training and integer inference at 2 to 8 bits.

`quantize_pretrained` quantizes a trained model, such as Whisper or a language model, using a few
calibration batches. `quantize` prepares any model for quantization-aware training under a `Policy`,
which assigns quantizers to weights and activations. A quantizer maps a float tensor to integer
values (called "codes" in this API) and a scale. Matmuls of these integers are exact, so the
deployed model computes the same function as the trained model.

There are two implementations. `in_layers` serves the papers' models, whose layers call the
quantizers themselves. `_tracing` serves any other model, by interpreting its jaxpr. Both use the
quantizers of `quantizers` and `learned_clipping`.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
