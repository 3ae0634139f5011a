"""Quantizes a Llama folder with llm-compressor's GPTQ, in an environment that has it.

    python -P benchmarks/_harness/llm_compressor_peer.py MODEL TOKENS.npy FORMAT OUTPUT

It writes the dequantized matrices of the layers, and prints the CPU seconds that the call took. Its
settings are the defaults, which include activation ordering. It does not import gossamer.
"""

# pyright: reportMissingImports=false
import sys
import time
from typing import Any

import numpy as np
import torch
from compressed_tensors.quantization import fake_quantize
from datasets import Dataset
from llmcompressor import oneshot
from llmcompressor.modifiers.quantization import GPTQModifier
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

SCHEMES = {"int4": "W4A16", "mxfp4": "MXFP4A16", "nvfp4": "NVFP4A16"}
GROUP_SIZES = {"int4": 128, "mxfp4": 32, "nvfp4": 16}


def main() -> None:
    folder, tokens_file, format_name, output = sys.argv[1:]
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokens = np.load(tokens_file)
    dataset = Dataset.from_dict({"input_ids": tokens, "attention_mask": np.ones_like(tokens)})
    # `Any`, since llm-compressor adds the scales and the scheme to the layers as it runs.
    layers: dict[str, Any] = {
        name: x for name, x in model.named_modules() if name.endswith("_proj")
    }
    unsuited = [name for name, x in layers.items() if x.in_features % GROUP_SIZES[format_name]]
    recipe = GPTQModifier(
        targets="Linear", scheme=SCHEMES[format_name], ignore=["lm_head", *unsuited]
    )

    start = time.process_time()
    oneshot(
        model=model,
        processor=AutoTokenizer.from_pretrained(folder),
        dataset=dataset,
        recipe=recipe,
        max_seq_length=tokens.shape[1],
        num_calibration_samples=len(tokens),
        batch_size=4,
    )
    seconds = time.process_time() - start

    weights = {name: layers[name].weight.data for name in unsuited}
    for name in layers.keys() - weights.keys():
        layer = layers[name]
        weights[name] = fake_quantize(
            layer.weight.data,
            layer.weight_scale,
            None,  # pyright: ignore[reportArgumentType]
            layer.quantization_scheme.weights,
            global_scale=getattr(layer, "weight_global_scale", None),
        )
    save_file({name: x.detach().contiguous() for name, x in weights.items()}, output)
    print(f"seconds: {seconds}")


if __name__ == "__main__":
    main()
