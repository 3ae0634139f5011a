"""SmolLM2 with LoRA adapters in plain JAX, for `lora_qat_to_gguf.py` and `llama_for_vllm.py`.

Nothing here knows of quantization. Weights are ``[layers, in, out]``, under their GGUF names.
"""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from safetensors.numpy import load_file
from tokenizers import Tokenizer

from gossamer.core import download, find_file, read_text

Tree = dict[str, Any]

LORA_SCALE = 2.0  # alpha / rank
# Chosen on validation text by `gossamer bench llm_formats --model gpt2`.
CALIBRATION_TOKENS, CALIBRATION_LENGTH = 16_384, 512
MIN_CALIBRATION_TOKENS = 256
DEFAULT_ROPE_THETA = 10_000.0  # of transformers' `LlamaConfig`
TOKENIZER_SETTINGS = "tokenizer_config.json", "chat_template.jinja", "chat_template.json"
HUB_NAMES = {
    "attn_norm": "input_layernorm",
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_output": "self_attn.o_proj",
    "ffn_norm": "post_attention_layernorm",
    "ffn_gate": "mlp.gate_proj",
    "ffn_up": "mlp.up_proj",
    "ffn_down": "mlp.down_proj",
}


def load(model: str) -> tuple[Tree, Tree, Path]:
    """Returns the config, float32 weights and tokenizer file of a hub model or a folder."""
    is_folder = Path(model).is_dir()

    def find(name: str) -> Path:
        return Path(model, name) if is_folder else download(model, name)

    def refuse(reason: str) -> NoReturn:
        this_file = Path(__file__).name
        raise ValueError(f"{model} is not built like SmolLM2: {reason}; adapt {this_file} to it.")

    config = json.loads(find("config.json").read_text(encoding="utf-8"))
    if config.get("model_type") != "llama" or not config.get("tie_word_embeddings"):
        refuse("it is not a Llama with tied embeddings")
    # Transformers 5 keeps the settings of the rotary embedding in one dictionary.
    rope = config.get("rope_parameters") or config.get("rope_scaling") or {}
    if rope.get("rope_type", rope.get("type", "default")) != "default":
        refuse("it scales its rotary embedding")
    config["rope_theta"] = rope.get("rope_theta", config.get("rope_theta", DEFAULT_ROPE_THETA))
    head_size = config["hidden_size"] // config["num_attention_heads"]
    if config.get("hidden_act", "silu") != "silu" or config.get("head_dim") not in (
        None,
        head_size,
    ):
        refuse("it has another activation function or head size")
    tensors = load_file(find("model.safetensors"))

    def take(name: str) -> np.ndarray:
        if f"model.{name}.weight" not in tensors:
            refuse(f"it lacks model.{name}.weight")
        return tensors.pop(f"model.{name}.weight").astype(np.float32)

    num_layers = config["num_hidden_layers"]
    layers = {
        name: np.array([take(f"layers.{n}.{hub_name}").T for n in range(num_layers)])
        for name, hub_name in HUB_NAMES.items()
    }
    base = {"token_embd": take("embed_tokens"), "output_norm": take("norm"), "layers": layers}
    if np.array_equal(tensors.get("lm_head.weight", ()), base["token_embd"]):
        del tensors["lm_head.weight"]  # Some writers store a tied matrix twice.
    if tensors:
        refuse(f"it has further tensors, such as {min(tensors)}")

    # `gguf` looks for the chat template and the special tokens beside the tokenizer.
    for name in () if is_folder else TOKENIZER_SETTINGS:
        find_file(model, name)
    return config, base, find("tokenizer.json")


def read_tokens(path: Path, tokenizer: Path) -> np.ndarray:
    """Returns the tokens of a text file, in any form of Unicode and with any line ends."""
    # A model would learn to predict the carriage returns of Windows.
    text = read_text(path).replace("\r\n", "\n")
    return np.array(Tokenizer.from_file(str(tokenizer)).encode(text).ids, np.int32)


def read_windows(text: Path, tokenizer: Path, length: int) -> np.ndarray:
    """Returns the text as shuffled rows of `length` input tokens and one more target."""
    tokens = read_tokens(text, tokenizer)
    if len(tokens) <= length:
        raise ValueError(f"{text} has only {len(tokens)} tokens; it needs more than {length}.")
    windows = np.lib.stride_tricks.sliding_window_view(tokens, length + 1)[::length]
    return np.random.default_rng(0).permutation(windows)


def make_calibration_batches(
    texts: Sequence[Path],
    tokenizer: Path,
    num_tokens: int = CALIBRATION_TOKENS,
    length: int = CALIBRATION_LENGTH,
) -> list[np.ndarray]:
    """Returns batches ``[1, length]`` of up to `num_tokens` in all, in equal shares from each text.

    Rows are long, because calibration only preserves the activations that it sees, and those late
    in a context differ from those at its start. Passages are packed end to end, because padding
    would count as text.
    """
    rng, shares = np.random.default_rng(0), []
    for text in texts:
        tokens = read_tokens(text, tokenizer)
        if not len(tokens):
            raise ValueError(f"{text} is empty; leave it out.")
        passages = np.split(tokens, range(length, len(tokens), length))
        shuffled = np.concatenate([passages[index] for index in rng.permutation(len(passages))])
        shares.append(shuffled[: math.ceil(num_tokens / len(texts))])
    packed = np.concatenate(shares)[:num_tokens]
    if len(packed) < MIN_CALIBRATION_TOKENS:
        raise ValueError(f"calibration needs at least {MIN_CALIBRATION_TOKENS} tokens; add text.")
    length = min(length, len(packed) // 2)  # `quantize_pretrained` needs two batches.
    batches = packed[: len(packed) // length * length].reshape(-1, 1, length)
    # It holds out the last batches for its report, so these must not all be of one text.
    return list(rng.permutation(batches))


def init_adapters(base: Tree, rank: int) -> Tree:
    """Returns an adapter for every matrix of the layers; all processes get the same ones."""
    rng, adapters = np.random.default_rng(0), {}
    for name, weight in base["layers"].items():
        if weight.ndim == 3:
            layers, inputs, outputs = weight.shape
            adapters[name] = {
                "lora_a": rng.standard_normal((layers, inputs, rank), np.float32) / inputs**0.5,
                "lora_b": np.zeros((layers, rank, outputs), np.float32),
            }
    return adapters


def apply(config: Tree, params: Tree, tokens: jax.Array) -> jax.Array:
    """Returns the logits ``[batch, time, vocabulary]`` of the next tokens."""
    base, (batch, time) = params["base"], tokens.shape
    head_size = config["hidden_size"] // config["num_attention_heads"]
    frequencies = config["rope_theta"] ** -np.linspace(0, 1, head_size // 2, endpoint=False)
    angles = np.outer(range(time), frequencies)[None, :, None]
    cos, sin = np.float32(np.cos(angles)), np.float32(np.sin(angles))

    def normalize(x: jax.Array, gain: jax.Array) -> jax.Array:
        mean_square = jnp.mean(x**2, -1, keepdims=True)
        return x * jax.lax.rsqrt(mean_square + config["rms_norm_eps"]) * gain[None, None]

    def rotate(x: jax.Array) -> jax.Array:
        first, second = jnp.split(x, 2, axis=-1)
        return jnp.concatenate([first * cos - second * sin, second * cos + first * sin], axis=-1)

    def run_layer(x: jax.Array, layer: tuple[Tree, Tree]) -> tuple[jax.Array, None]:
        weights, adapters = layer

        def dense(name: str, x: jax.Array) -> jax.Array:
            if name not in adapters:
                return x @ weights[name]
            update = x @ adapters[name]["lora_a"] @ adapters[name]["lora_b"]
            return x @ weights[name] + LORA_SCALE * update

        inputs = normalize(x, weights["attn_norm"])
        query, key, value = (
            dense(f"attn_{name}", inputs).reshape(batch, time, -1, head_size) for name in "qkv"
        )
        mixed = jax.nn.dot_product_attention(rotate(query), rotate(key), value, is_causal=True)
        x += dense("attn_output", mixed.reshape(x.shape))
        inputs = normalize(x, weights["ffn_norm"])
        hidden = jax.nn.silu(dense("ffn_gate", inputs)) * dense("ffn_up", inputs)
        return x + dense("ffn_down", hidden), None

    # For a larger model or batch, scan over `jax.checkpoint(run_layer)`.
    layers = base["layers"], params.get("adapters", {})
    x, _ = jax.lax.scan(run_layer, base["token_embd"][tokens], layers)
    return normalize(x, base["output_norm"]) @ base["token_embd"].T
