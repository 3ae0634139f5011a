"""GPT-2 (124 million parameters) as a function of JAX, and as a GGUF file.

Its widths are multiples of 256, as llama.cpp's K-quants require. Parameters have their GGUF names,
and the layers' matrices are ``[layers, in, out]``.

References:
    A. Radford et al., "Language Models are Unsupervised Multitask Learners", 2019.
"""

from pathlib import Path
from typing import Any

import gguf
import jax
import numpy as np
from safetensors.numpy import load_file

from ...core.models import hub
from ...core.quantization import ScaledWeight
from .llm_methods import example

NAME = "openai-community/gpt2"
LAYERS, HEADS, EPSILON = 12, 12, 1e-5  # of its config.json
EMBEDDINGS = "token_embd|position_embd"
_HUB_NAMES = {
    "attn_norm": "ln_1",
    "attn_qkv": "attn.c_attn",
    "attn_output": "attn.c_proj",
    "ffn_norm": "ln_2",
    "ffn_up": "mlp.c_fc",
    "ffn_down": "mlp.c_proj",
}

Tree = dict[str, Any]


def find_tokenizer() -> Path:
    """Returns the file of the tokenizer."""
    hub.download(NAME, "config.json")  # `gguf` looks for the special tokens in it.
    return hub.download(NAME, "tokenizer.json")


def load() -> Tree:
    """Returns the published weights, in float32."""
    tensors = load_file(hub.download(NAME, "model.safetensors"))

    def stack(hub_name: str, kind: str) -> np.ndarray:
        return np.stack([tensors[f"h.{number}.{hub_name}.{kind}"] for number in range(LAYERS)])

    return {
        "token_embd": tensors["wte.weight"],
        "position_embd": tensors["wpe.weight"],
        "output_norm": {"weight": tensors["ln_f.weight"], "bias": tensors["ln_f.bias"]},
        "layers": {
            name: {"weight": stack(hub_name, "weight"), "bias": stack(hub_name, "bias")}
            for name, hub_name in _HUB_NAMES.items()
        },
    }


def apply(params: Tree, tokens: jax.Array) -> jax.Array:
    """Returns the logits ``[batch, time, vocabulary]`` of the next tokens."""
    batch, time = tokens.shape

    def dense(layer: Tree, x: jax.Array) -> jax.Array:
        return x @ layer["weight"] + layer["bias"][None, None]

    def normalize(layer: Tree, x: jax.Array) -> jax.Array:
        standard = jax.nn.standardize(x, variance=x.var(-1, keepdims=True), epsilon=EPSILON)
        return standard * layer["weight"][None, None] + layer["bias"][None, None]

    def run_block(x: jax.Array, block: Tree) -> tuple[jax.Array, None]:
        joined = dense(block["attn_qkv"], normalize(block["attn_norm"], x))
        query, key, value = joined.reshape(batch, time, 3, HEADS, -1).transpose(2, 0, 1, 3, 4)
        mixed = jax.nn.dot_product_attention(query, key, value, is_causal=True)
        x += dense(block["attn_output"], mixed.reshape(x.shape))
        hidden = jax.nn.gelu(dense(block["ffn_up"], normalize(block["ffn_norm"], x)))
        return x + dense(block["ffn_down"], hidden), None

    x = params["token_embd"][tokens] + params["position_embd"][None, :time]
    x, _ = jax.lax.scan(run_block, x, params["layers"])
    return normalize(params["output_norm"], x) @ params["token_embd"].T


def write_gguf(path: Path, params: Tree, tokenizer: Path) -> None:
    """Writes matrices from `quantized_weights` as Q4_0, and all other parameters as float32."""
    params = jax.device_get(params)
    context, width = params["position_embd"].shape
    num_layers, hidden_width = params["layers"]["ffn_up"]["bias"].shape
    writer = gguf.GGUFWriter(path, "gpt2")
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    writer.add_block_count(num_layers)
    writer.add_context_length(context)
    writer.add_embedding_length(width)
    writer.add_feed_forward_length(hidden_width)
    writer.add_head_count(HEADS)
    writer.add_layer_norm_eps(EPSILON)
    example.describe_tokenizer(writer, tokenizer, pre_tokenizer="gpt-2")

    for name in "token_embd", "position_embd":
        writer.add_tensor(f"{name}.weight", params[name])
    for kind, vector in params["output_norm"].items():
        writer.add_tensor(f"output_norm.{kind}", vector)
    for name, layer in params["layers"].items():
        for kind, stack in layer.items():
            tensor_type = gguf.GGMLQuantizationType.F32
            if isinstance(stack, ScaledWeight):
                tensor_type, stack = gguf.GGMLQuantizationType.Q4_0, example.pack_q4_0(stack)
            elif stack.ndim == 3:
                stack = np.ascontiguousarray(stack.mT)
            for number, tensor in enumerate(stack):
                writer.add_tensor(f"blk.{number}.{name}.{kind}", tensor, raw_dtype=tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
