"""Pythia-14M, a decoder of the kind GPT-NeoX: as a function of JAX, and as a graph of ONNX.

The graph stands for a user's own export. It is written apart from the function, from the same
checkpoint, whose matrices are ``[out, in]``.

References:
    S. Biderman et al., "Pythia: A Suite for Analyzing Large Language Models Across Training and
        Scaling", 2023, arXiv:2304.01373.
"""

import functools
import lzma
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from safetensors.numpy import load_file
from tokenizers import Tokenizer

from ...core.models import hub
from . import peers

NAME, REVISION = "EleutherAI/pythia-14m", "cf967c0a9a04383db6f7b1108d86b2962634b4ac"
LAYERS, HEADS, HEAD, ROTARY, THETA, EPSILON = 6, 4, 32, 8, 10_000.0, 1e-5  # of its config.json
TABLE, OUTPUT_LAYER = "embed_in.weight", "embed_out.weight"

Params = dict[str, Any]


@functools.cache
def load() -> tuple[Params, Tokenizer]:
    """Returns the weights in float32, and the tokenizer."""
    stored = load_file(hub.download(NAME, "model.safetensors", revision=REVISION))
    buffers = "attention.bias", "attention.masked_bias", "inv_freq"
    params = {
        name.removeprefix("gpt_neox."): array.astype(np.float32)
        for name, array in stored.items()
        if not name.endswith(buffers)
    }
    tokenizer = hub.download(NAME, "tokenizer.json", revision=REVISION)
    return params, Tokenizer.from_file(str(tokenizer))


@functools.cache
def read_splits(path: Path) -> dict[str, str]:
    """Reads a text, plain or packed by xz; its last two twentieths are "dev" and "test"."""
    content = lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
    text = content.decode().replace("\n", " ")
    dev, test = len(text) * 18 // 20, len(text) * 19 // 20
    return {"train": text[:dev], "dev": text[dev:test], "test": text[test:]}


def apply(params: Params, tokens: jax.Array) -> jax.Array:
    """Returns the logits ``[batch * time, vocabulary]`` of what follows ``[batch, time]``."""
    return apply_layers(params, params[TABLE][tokens]) @ params[OUTPUT_LAYER].T


def apply_layers(
    params: Params,
    embedded: jax.Array,
    multiply: Callable[[str, jax.Array], jax.Array] | None = None,
) -> jax.Array:
    """Returns the final hidden states ``[batch * time, width]``.

    Args:
        params: the weights; the table and the output layer are not needed.
        embedded: rows of the table, ``[batch, time, width]``.
        multiply: a replacement for the matmul of each dense layer, ``(weight's name, x) -> y``.
    """
    batch, time, width = embedded.shape
    cos, sin, turn = _make_rotary(time)

    def dense(name: str, x: jax.Array) -> jax.Array:
        weight = f"{name}.weight"
        y = x @ params[weight].T if multiply is None else multiply(weight, x)
        return y + params[f"{name}.bias"][None]

    def normalize(name: str, x: jax.Array) -> jax.Array:
        standard = jax.nn.standardize(x, variance=x.var(-1, keepdims=True), epsilon=EPSILON)
        return standard * params[f"{name}.weight"][None] + params[f"{name}.bias"][None]

    x = embedded.reshape(-1, width)
    for layer in (f"layers.{number}" for number in range(LAYERS)):
        seen = normalize(f"{layer}.input_layernorm", x)
        joined = dense(f"{layer}.attention.query_key_value", seen)
        query, key, value = jnp.split(joined.reshape(batch, time, HEADS, -1), 3, axis=-1)
        query, key = (y * cos[None, :, None] + y @ turn * sin[None, :, None] for y in (query, key))
        mixed = jax.nn.dot_product_attention(query, key, value, is_causal=True).reshape(x.shape)
        seen = normalize(f"{layer}.post_attention_layernorm", x)
        hidden = jax.nn.gelu(dense(f"{layer}.mlp.dense_h_to_4h", seen), approximate=False)
        x += dense(f"{layer}.attention.dense", mixed) + dense(f"{layer}.mlp.dense_4h_to_h", hidden)
    return normalize("final_layer_norm", x)


def export(params: Params, time: int) -> Any:
    """Returns a float model of ONNX, from the "tokens" ``[time]`` to their logits."""
    onnx = peers.require("onnx")
    nodes, constants = [], []

    def node(operator: str, *inputs: Any, **attributes: Any) -> str:
        names = [x if isinstance(x, str) else constant(x) for x in inputs]
        nodes.append(onnx.helper.make_node(operator, names, [f"x{len(nodes)}"], **attributes))
        return nodes[-1].output[0]

    def constant(array: Any) -> str:
        constants.append(onnx.numpy_helper.from_array(np.asarray(array), f"c{len(constants)}"))
        return constants[-1].name

    def dense(name: str, x: str) -> str:
        return node("Add", node("MatMul", x, params[f"{name}.weight"].T), params[f"{name}.bias"])

    def normalize(name: str, x: str) -> str:
        gain, bias = params[f"{name}.weight"], params[f"{name}.bias"]
        return node("LayerNormalization", x, gain, bias, epsilon=EPSILON)

    cos, sin, turn = _make_rotary(time)
    future = np.triu(np.full((time, time), -np.inf, np.float32), 1)

    def rotate(x: str) -> str:
        # No `MatMul`, whose constant the quantizer would take for a weight.
        partners = node("Gather", x, np.abs(turn).argmax(0), axis=-1)
        return node("Add", node("Mul", x, cos), node("Mul", partners, sin * turn.sum(0)[None]))

    def attend(joined: str) -> str:
        by_head = node("Transpose", node("Reshape", joined, [time, HEADS, -1]), perm=[1, 0, 2])
        query, key, value = (
            node("Slice", by_head, [start], [start + HEAD], [-1]) for start in (0, HEAD, 2 * HEAD)
        )
        scores = node("MatMul", rotate(query), node("Transpose", rotate(key), perm=[0, 2, 1]))
        scores = node("Add", node("Mul", scores, np.float32(HEAD**-0.5)), future)
        mixed = node("MatMul", node("Softmax", scores), value)
        return node("Reshape", node("Transpose", mixed, perm=[1, 0, 2]), [time, -1])

    x = node("Gather", params[TABLE], "tokens")
    for layer in (f"layers.{number}" for number in range(LAYERS)):
        seen = normalize(f"{layer}.input_layernorm", x)
        mixed = attend(dense(f"{layer}.attention.query_key_value", seen))
        seen = normalize(f"{layer}.post_attention_layernorm", x)
        hidden = node("Gelu", dense(f"{layer}.mlp.dense_h_to_4h", seen))
        x = node("Add", x, dense(f"{layer}.attention.dense", mixed))
        x = node("Add", x, dense(f"{layer}.mlp.dense_4h_to_h", hidden))
    logits = node("MatMul", normalize("final_layer_norm", x), params[OUTPUT_LAYER].T)

    describe, types = onnx.helper.make_tensor_value_info, onnx.TensorProto
    inputs = [describe("tokens", types.INT32, [time])]
    outputs = [describe(logits, types.FLOAT, [time, len(params[TABLE])])]
    graph = onnx.helper.make_graph(nodes, NAME, inputs, outputs, constants)
    opsets = [onnx.helper.make_opsetid("", 21)]
    return onnx.helper.make_model(graph, opset_imports=opsets, ir_version=10)


def _make_rotary(time: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns cosines and sines ``[time, HEAD]``, and the matrix of a quarter turn of each pair."""
    half = ROTARY // 2
    angles = np.outer(range(time), THETA ** -(np.arange(half) / half))
    angles = np.pad(np.tile(angles, 2), [(0, 0), (0, HEAD - ROTARY)]).astype(np.float32)
    turn = np.pad(np.eye(ROTARY, k=half) - np.eye(ROTARY, k=-half), (0, HEAD - ROTARY))
    return np.cos(angles), np.sin(angles), turn.astype(np.float32)
