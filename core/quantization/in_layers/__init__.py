"""Quantization that a model's own layers apply, as in the papers' speech and image models.

Such a layer quantizes its activations at named `sites`, under a `layer_policy`. All other models
are quantized without a change to their code, by the package `_tracing`.
"""
