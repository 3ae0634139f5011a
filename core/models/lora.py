"""Merges the low-rank adapters that PEFT saves into the weights of their base.

A layer with the weight W and the factors A ``[rank, in]`` and B ``[out, rank]`` gets

    W + alpha / rank * B A        (rank-stabilized: alpha / sqrt(rank))

DoRA then scales each output's weights to a length that it has learned. Other tensors of an adapter,
such as the head of a classifier, replace those of the base.

References:
    E. Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", 2021, arXiv:2106.09685.
    S.-Y. Liu et al., "DoRA: Weight-Decomposed Low-Rank Adaptation", 2024, arXiv:2402.09353.
"""

import collections
import math
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

CONFIG = "adapter_config.json"
WEIGHT_FILES = "adapter_model.safetensors", "adapter_model.bin"

# Options of PEFT 0.22 with which a layer is more than the sum above.
_UNSUPPORTED = (
    "alora_invocation_tokens",
    "arrow_config",
    "ensure_weight_tying",
    "kasa_config",
    "layer_replication",
    "monteclora_config",
    "target_parameters",
    "trainable_token_indices",
    "use_bdlora",
    "use_qalora",
)
# Other initializations, such as PiSSA's, change the base too, and the adapter does not hold that.
_INITIALIZATIONS = True, False, "gaussian", "eva", "orthogonal"
_MERGE_BY_PEFT = "merge it by PEFT's `merge_and_unload`, and give the folder of `save_pretrained`."

Tensors = Mapping[str, np.ndarray]


class Adapter(NamedTuple):
    """The contents of an adapter's files."""

    name: str  # for messages
    config: Mapping[str, Any]
    tensors: Tensors  # named by `name_in_base`


def find_base(name: str, config: Mapping[str, Any]) -> str:
    """Finds the folder or NAME@REVISION of an adapter's base; ValueError if it cannot be merged."""
    if not (base := config.get("base_model_name_or_path")):
        raise ValueError(
            f"{name}: is an adapter that names no base; write the name of that model into "
            f"`base_model_name_or_path` of {CONFIG}."
        )
    refused = [option for option in _UNSUPPORTED if config.get(option)]
    if config.get("init_lora_weights", True) not in _INITIALIZATIONS:
        refused.append("init_lora_weights")
    if config.get("peft_type") != "LORA":
        refused.append("peft_type")
    if refused:
        raise ValueError(
            f"{name}: is an adapter with the `{refused[-1]}` {config.get(refused[-1])!r:.40}, and "
            f"only LoRA and DoRA are read; {_MERGE_BY_PEFT}"
        )
    return f"{base}@{config['revision']}" if config.get("revision") else str(base)


def name_in_base(name: str) -> str:
    """Strips a tensor's name of the modules that PEFT wraps around a model and its layers."""
    return name.removeprefix("base_model.model.").replace(".base_layer.", ".")


def merge(base: Tensors, adapter: Adapter, rename: Callable[[str], str]) -> dict[str, np.ndarray]:
    """Merges an adapter into the tensors of a base; `rename` maps its names to the base's."""
    merged = dict(base)
    layers = collections.defaultdict(dict)
    for name, tensor in adapter.tensors.items():
        layer, is_factor, part = name.partition(".lora_")
        if is_factor:
            layers[layer][part.removesuffix(".weight")] = tensor.astype(np.float32)
        else:
            merged[rename(name)] = tensor

    for layer, parts in layers.items():
        weight, bias = rename(f"{layer}.weight"), rename(f"{layer}.bias")
        try:
            scale = _find_scale(adapter.config, layer, parts)
            if "B.bias" in parts:
                merged[bias] = merged[bias].astype(np.float32) + scale * parts.pop("B.bias")
            merged[weight] = _adapt(merged[weight].astype(np.float32), scale, parts)
        except (KeyError, ValueError, TypeError, re.error):
            raise ValueError(
                f"{adapter.name}: its layer {layer:.80} does not fit the base; check "
                f"`base_model_name_or_path` of {CONFIG}, or {_MERGE_BY_PEFT}"
            ) from None
    return merged


def _find_scale(config: Mapping[str, Any], layer: str, parts: Tensors) -> float:
    """Returns the factor of B A in one layer."""
    rank = len(parts["A"] if "A" in parts else parts["embedding_A"])
    patterns = config.get("alpha_pattern") or {}
    matching = (alpha for key, alpha in patterns.items() if re.fullmatch(rf"(.*\.)?({key})", layer))
    alpha = next(matching, config["lora_alpha"])
    return alpha / (math.sqrt(rank) if config.get("use_rslora") else rank)


def _adapt(weight: np.ndarray, scale: float, parts: Tensors) -> np.ndarray:
    """Adapts the weight ``[out, in, ...]`` of a dense layer or convolution, or a table."""
    if "embedding_A" in parts:  # a table is [in, out]
        of_dense = {name.removeprefix("embedding_"): x for name, x in parts.items()}
        return _adapt(weight.T, scale, of_dense).T
    if unknown := parts.keys() - {"A", "B", "magnitude_vector"}:
        raise ValueError(f"unknown tensors {unknown}")
    up = parts["B"].reshape(len(parts["B"]), -1)  # B of a convolution has a kernel of size 1
    update = np.tensordot(up, parts["A"], 1)  # B A, [out, in, ...]
    if update.shape != weight.shape:
        raise ValueError(f"an update of {update.shape} for a weight of {weight.shape}")
    rows = (weight + scale * update).reshape(len(weight), -1)
    if "magnitude_vector" in parts:  # DoRA: each output's weights get a learned length
        lengths = parts["magnitude_vector"].reshape(-1, 1)
        rows = rows * lengths / np.linalg.norm(rows, axis=1, keepdims=True)
    return rows.reshape(weight.shape)
