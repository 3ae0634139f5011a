"""ONNX's operators, one function each; `signature` says how such a function is written."""
