"""Quantized models that run by themselves: from ONNX or the hub, into safetensors or ONNX.

`job` is the work of ``gossamer quantize``, and `model` what `load_pretrained` makes of its file.
"""
