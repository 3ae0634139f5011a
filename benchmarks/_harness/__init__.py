"""What the benchmark scripts share: timing, peers, errors and plots."""

from ...core.guards import outside

outside.switch_off_reports()  # before a script imports ONNX Runtime or transformers
