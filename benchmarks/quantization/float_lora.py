"""Runs the LoRA training of `examples/lora_qat_to_gguf.py` in floating point, as its baseline.

    python benchmarks/quantization/float_lora.py book.txt baseline.gguf

It accepts that example's options, and simulates its two nodes. It writes the merged model twice,
for `llama-perplexity`: in Q4_0 as baseline.gguf, and with float32 layers as baseline.f32.gguf.
"""

import functools
import importlib
import sys
from pathlib import Path

import gossamer
from gossamer.benchmarks._harness import plain_errors


def main() -> None:
    sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))
    example = importlib.import_module("lora_qat_to_gguf")
    llama, options = example.llama, example.make_parser().parse_args()
    if options.cluster:
        raise ValueError("the baseline simulates both nodes; leave out --cluster.")
    mesh = gossamer.make_mesh((2,), ("data",))
    config, base, tokenizer = llama.load(options.model)
    windows = example.read_windows(options.text, tokenizer, options.length)
    params = example.train(functools.partial(llama.apply, config), base, windows, mesh, options)

    for name, adapter in params["adapters"].items():
        update = llama.LORA_SCALE * adapter["lora_a"] @ adapter["lora_b"]
        base["layers"][name] = base["layers"][name] + update
    example.write_gguf(options.output, base, config, tokenizer)
    in_float = options.output.with_suffix(".f32.gguf")
    example.write_gguf(in_float, base, config, tokenizer, example.Format.F32)


if __name__ == "__main__":
    plain_errors.run(main)
