"""The number formats that `low_bits`, `q4_0`, `nvfp4` and their like quantize to."""
