"""A pretrained language model in four bits, by one call: SmolLM2-135M as a plain JAX function.

    pip install '.[pretrained]'
    python examples/quantize_smollm.py book.txt smollm.safetensors

The text, 100 kB or more and representative, is for calibration.  The checkpoint is used as it comes
from the Hugging Face hub: in bfloat16, with PyTorch's dotted names and tied embeddings.
Takes some minutes on two cores.
"""

import argparse
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from safetensors.flax import load_file
from tokenizers import Tokenizer

import gossamer
from gossamer.core import download, read_text

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
HEADS, SHARED_HEADS, HEAD, THETA, EPSILON = 9, 3, 64, 100_000.0, 1e-5  # of its config.json
WINDOW = 512  # tokens of a batch

Params = dict[str, jax.Array]
Cache = list[tuple[jax.Array, jax.Array]]  # keys [batch, heads, 64, time] and values of each layer


def load() -> tuple[Params, Tokenizer]:
    """The checkpoint and its tokenizer."""
    params = load_file(download(NAME, "model.safetensors"))
    return params, Tokenizer.from_file(str(download(NAME, "tokenizer.json")))


def apply(params: Params, tokens: jax.Array) -> jax.Array:
    """Logits ``[batch, time, vocabulary]`` of the tokens that follow ``[batch, time]``."""
    return logits(params, decode(params, tokens, empty_cache(params, *tokens.shape), 0)[0])


def step(params: Params, tokens: jax.Array, cache: Cache, start: int) -> tuple[jax.Array, Cache]:
    """Consumes further tokens, and returns the logits after the last of them."""
    x, cache = decode(params, tokens, cache, start)
    return logits(params, x[:, -1]), cache


def empty_cache(params: Params, batch: int, length: int) -> Cache:
    """A key-value cache for `length` tokens."""
    layers = sum(name.endswith("q_proj.weight") for name in params)
    keys, values = (batch, SHARED_HEADS, HEAD, length), (batch, SHARED_HEADS, length, HEAD)
    return [(jnp.zeros(keys), jnp.zeros(values)) for _ in range(layers)]


def decode(params: Params, tokens: jax.Array, cache: Cache, start: int) -> tuple[jax.Array, Cache]:
    """The last hidden states of tokens from a position on, and the cache with them."""
    batch, time = tokens.shape
    positions = start + jnp.arange(time)
    length = cache[0][0].shape[3]
    angles = np.outer(range(length), THETA ** -np.linspace(0, 1, HEAD // 2, endpoint=False))
    cos, sin = (jnp.float32(wave(angles))[None, None, positions] for wave in (np.cos, np.sin))
    asking = jnp.tile(positions, HEADS // SHARED_HEADS)  # heads that share keys ask together
    is_seen = jnp.arange(length)[None] <= asking[:, None]

    def dense(name: str, x: jax.Array) -> jax.Array:
        return x @ params[f"{name}.weight"].astype(x.dtype).T

    def heads(x: jax.Array) -> jax.Array:
        return x.reshape(batch, time, -1, HEAD).swapaxes(1, 2)

    def turn(x: jax.Array) -> jax.Array:
        a, b = jnp.split(x, 2, axis=-1)
        return jnp.concatenate([a * cos - b * sin, b * cos + a * sin], axis=-1)

    x, written = params["model.embed_tokens.weight"][tokens].astype(jnp.float32), []
    for number, (keys, values) in enumerate(cache):
        layer = f"model.layers.{number}"
        seen = normalize(params[f"{layer}.input_layernorm.weight"], x)
        query, key, value = (heads(dense(f"{layer}.self_attn.{n}_proj", seen)) for n in "qkv")
        keys = jax.lax.dynamic_update_slice_in_dim(keys, turn(key).mT, start, axis=3)
        values = jax.lax.dynamic_update_slice_in_dim(values, value, start, axis=2)
        written.append((keys, values))
        scores = turn(query).reshape(batch, SHARED_HEADS, -1, HEAD) @ keys * HEAD**-0.5
        mixed = jax.nn.softmax(jnp.where(is_seen[None, None], scores, -jnp.inf)) @ values
        mixed = mixed.reshape(batch, HEADS, time, HEAD).swapaxes(1, 2).reshape(x.shape)
        x += dense(f"{layer}.self_attn.o_proj", mixed)
        seen = normalize(params[f"{layer}.post_attention_layernorm.weight"], x)
        gate, up = (dense(f"{layer}.mlp.{name}_proj", seen) for name in ("gate", "up"))
        x += dense(f"{layer}.mlp.down_proj", jax.nn.silu(gate) * up)
    return normalize(params["model.norm.weight"], x), written


def logits(params: Params, x: jax.Array) -> jax.Array:
    """The logits of last hidden states `x`; the output layer is the embedding table."""
    return x @ params["model.embed_tokens.weight"].astype(x.dtype).T


def normalize(weight: jax.Array, x: jax.Array) -> jax.Array:
    """RMSNorm."""
    return x * jax.lax.rsqrt(jnp.mean(x**2, -1, keepdims=True) + EPSILON) * weight[None, None]


def windows(tokenizer: Tokenizer, text: str) -> list[np.ndarray]:
    """Batches ``[1, WINDOW]`` of a text."""
    tokens = np.array(tokenizer.encode(text).ids)
    return list(tokens[: len(tokens) // WINDOW * WINDOW].reshape(-1, 1, WINDOW))


def main() -> None:
    """Quantizes, saves, and continues a sentence."""
    parser = argparse.ArgumentParser(description="SmolLM2-135M in four bits.")
    parser.add_argument("text", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--max-bytes", type=int, default=90_000_000)
    options = parser.parse_args()
    params, tokenizer = load()
    text = read_text(options.text).replace("\r\n", "\n")
    batches = windows(tokenizer, text[:200_000])[:35]

    small = gossamer.quantize_pretrained(apply, params, batches, max_bytes=options.max_bytes)
    small.save(options.output)

    advance = jax.jit(gossamer.deployed(step), donate_argnums=2)  # any function of these parameters
    tokens, cache, start = (
        tokenizer.encode("The capital of France").ids,
        empty_cache(params, 1, 64),
        0,
    )
    while len(tokens) < 32:
        scores, cache = advance(small.params, np.array([tokens[start:]]), cache, start)
        tokens, start = [*tokens, int(scores.argmax())], len(tokens)
    print(tokenizer.decode(tokens))


if __name__ == "__main__":
    main()
