"""Pretrained networks in four bits: post-training quantization, then optional distillation."""
