"""Calibrates SmolLM2 in a 4-bit format of vLLM, and writes a compressed-tensors folder.

    pip install '.[pretrained]'
    python examples/llama_for_vllm.py smollm-nvfp4 book.txt general.txt code.txt --format nvfp4

`transformers.AutoModelForCausalLM.from_pretrained` loads the folder if compressed-tensors is
installed. The model is in `llama_with_lora.py`.
"""

import argparse
import functools
import json
import shutil
import tempfile
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import llama_with_lora as llama
import numpy as np
from llama_with_lora import Tree
from safetensors.numpy import save_file

import gossamer
from gossamer.core.quantization import ScaledWeight

POLICIES = {"int4": gossamer.int4, "mxfp4": gossamer.mxfp4, "nvfp4": gossamer.nvfp4}
# What compressed-tensors calls each format, and how it describes its weights.
PACKINGS = {
    "int4": "pack-quantized",
    "mxfp4": "mxfp4-pack-quantized",
    "nvfp4": "nvfp4-pack-quantized",
}
SCHEMES = {
    "int4": {"type": "int", "strategy": "group", "group_size": 128},
    "mxfp4": {"type": "float", "strategy": "group", "group_size": 32, "scale_dtype": "torch.uint8"},
    "nvfp4": {"type": "float", "strategy": "tensor_group", "group_size": 16},
}


def pack(weight: ScaledWeight) -> dict[str, Any]:
    """Returns the tensors of one matrix ``[out, in]``, by their names in compressed-tensors."""
    values, scales, global_scale = weight
    is_integer = values.dtype == np.int8
    nibbles = (values + 8 if is_integer else values).view(np.uint8)
    packed = np.ascontiguousarray(nibbles[:, ::2] | nibbles[:, 1::2] << 4)
    if is_integer:
        shape = np.array(values.shape, np.int64)
        return {"weight_packed": packed.view("<i4"), "weight_scale": scales, "weight_shape": shape}
    if global_scale is None:
        return {"weight_packed": packed, "weight_scale": scales.view(np.uint8)}
    return {"weight_packed": packed, "weight_scale": scales, "weight_global_scale": global_scale[0]}


def write_folder(folder: Path, base: Tree, config: Tree, tokenizer: Path, format_name: str) -> None:
    """Writes the result of `quantized_weights` into a new folder; other weights get bfloat16."""
    floats = {"embed_tokens": base["token_embd"], "norm": base["output_norm"]}
    tensors: dict[str, Any] = {}
    unquantized = ["lm_head"]
    for name, stack in jax.device_get(base["layers"]).items():
        for number in range(config["num_hidden_layers"]):
            path = f"layers.{number}.{llama.HUB_NAMES[name]}"
            weight = jax.tree.map(lambda x, number=number: x[number], stack)
            if isinstance(weight, ScaledWeight):
                tensors |= {f"model.{path}.{key}": x for key, x in pack(weight).items()}
            else:
                floats[path] = weight.T
                unquantized += [f"model.{path}"] if weight.ndim == 2 else []
    tensors |= {f"model.{path}.weight": np.asarray(x, jnp.bfloat16) for path, x in floats.items()}
    scheme = {"num_bits": 4, "symmetric": True, **SCHEMES[format_name]}
    quantization = {
        "quant_method": "compressed-tensors",
        "quantization_status": "compressed",
        "format": PACKINGS[format_name],
        "config_groups": {"group_0": {"targets": ["Linear"], "weights": scheme}},
        "ignore": unquantized,
    }
    config = {key: x for key, x in config.items() if key != "torch_dtype"}
    config |= {"dtype": "bfloat16", "quantization_config": quantization}

    with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
        unfinished = Path(temporary, folder.name)
        unfinished.mkdir()
        # safetensors writes an array's memory as it lies, so transposed ones must be copied.
        tensors = {key: np.ascontiguousarray(x) for key, x in tensors.items()}
        save_file(tensors, unfinished / "model.safetensors", metadata={"format": "pt"})
        (unfinished / "config.json").write_text(json.dumps(config, indent=2), encoding="utf-8")
        for name in tokenizer.name, *llama.TOKENIZER_SETTINGS:
            if tokenizer.with_name(name).exists():
                shutil.copyfile(tokenizer.with_name(name), unfinished / name)
        unfinished.rename(folder)


def main() -> None:
    """Quantizes a model, and writes its folder."""
    parser = argparse.ArgumentParser(description="4-bit weights for vLLM and transformers.")
    parser.add_argument("output", type=Path, help="a new folder")
    parser.add_argument("texts", type=Path, nargs="+", help="to calibrate on, in equal shares")
    parser.add_argument("--format", choices=POLICIES, default="nvfp4")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="or a folder")
    options = parser.parse_args()
    if options.output.exists() or not options.output.parent.is_dir():
        parser.error(f"{options.output} must be a new folder in an existing one.")
    try:
        config, base, tokenizer = llama.load(options.model)
        batches = llama.make_calibration_batches(options.texts, tokenizer)
    except (OSError, ValueError) as error:
        parser.error(str(error))

    model, policy = functools.partial(llama.apply, config), POLICIES[options.format]
    small = gossamer.quantize_pretrained(
        model, {"base": base}, batches, policy=policy(keep="base/token_embd")
    )
    write_folder(
        options.output, gossamer.quantized_weights(small)["base"], config, tokenizer, options.format
    )


if __name__ == "__main__":
    main()
