"""Quantized networks that run by themselves: from ONNX or the hub, into safetensors or ONNX."""
