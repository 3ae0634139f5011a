"""Post-training quantization, quantization-aware training and integer inference at 2 to 8 bits.

`quantize_pretrained` quantizes a trained model, such as Whisper or a language model, using a few
calibration batches. `quantize` prepares any model for quantization-aware training under a `Policy`,
which assigns quantizers to weights and activations. A quantizer maps a float tensor to integer
values and a scale. Matmuls of these integers are exact, so the deployed model computes the same
function as the trained model.

There are two implementations. `in_layers` serves the papers' models, whose layers call the
quantizers themselves. `_tracing` serves any other model, by interpreting its jaxpr. Both use the
quantizers of `quantizers` and `learned_clipping`.

Terms:

    codes      quantized integer values; a `Quantized` holds them with their scale
    clip       a clipping threshold, which calibration sets and training may learn
    block      the elements that share a scale
    site       the named place where an activation is quantized, such as "dense/input"
    weight     in `is_weight` and `has_weights`, a quantized one: packed or trainable
    packed     quantized for deployment, as a `Stored`, which holds codes, scales and metadata;
               of codes, bit-packed for the kernels, as `PackedCodes`, which carry no gradients
    trainable  a `Trainable`: a float weight with its clips and its `rounding`, the rule by which
               each forward pass quantizes it, so that it can be packed without the model
    layout     the arrangement of a parameter as a stack of matrices ``[..., in, out]``; the role
               of each axis is stack, input or output
    recipe     how one weight is quantized: its quantizer, its layout and its input quantizer
    decision   made by the first call that uses a weight: a recipe; a `Grid`, the fixed levels of a
               packed weight that is fine-tuned; or a string with the reason to stay in float
    plan       a policy, with the decision made so far for each weight
    edition    the quantization rules of one release, which models trained under it keep
    rotation   a blockwise Hadamard transform of the input axis before quantization, which spreads
               outliers
    smoothing  factors ``[..., in]`` that multiply a weight's inputs and divide its rows
    steps      integer multipliers of the scale, one for each group of 32 inputs, in a `Stepped`
               quantizer (that of the `low_bits` policy)
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
