"""Compares Parakeet's end-to-end transcription time, including startup, with ONNX Runtime.

    pip install torch transformers librosa onnx onnxruntime onnx-asr
    gossamer bench parakeet_start speech.tsv --onnx exported

The inputs are the English recording that is nearest to 6 s, and a folder of ten minutes. Both
programs search greedily, use all cores, and have run once before, so their models are quantized.
"""

import argparse

from whisper_start import OURS, compare

from gossamer.benchmarks._harness import parakeet_peers, plain_errors, transcripts
from gossamer.core.guards.resources import count_cores

THEIRS = """
import sys, onnx_asr, onnxruntime
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = {cores}
model = onnx_asr.load_model(
    "nemo-conformer-tdt",
    sys.argv[1],
    quantization="int8",
    sess_options=options,
    providers=["CPUExecutionProvider"],
)
for path in sys.argv[2:]:
    print(model.recognize(path))
"""


def main() -> None:
    parser = argparse.ArgumentParser(description="Parakeet from a new process.")
    transcripts.add_options(parser)
    parser.add_argument("--onnx", required=True, help="folder of the export, made if it is empty")
    parser.add_argument("--turns", type=int, default=2)
    options = parser.parse_args()
    cores = count_cores()
    parakeet_peers.open_onnx(options.onnx, cores)  # exports the model
    commands = {
        "gossamer": [OURS, "transcribe", "--model", "parakeet"],
        "ONNX Runtime": [THEIRS.format(cores=cores), options.onnx],
    }
    compare(commands, options, 600)


if __name__ == "__main__":
    plain_errors.run(main)
