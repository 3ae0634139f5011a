"""A Whisper of one layer each: its two kinds of training, and its step in four bits."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...core.quantization import deployed
from ...speech.config.run import SpeechConfig
from ...speech.hub import whisper
from ...speech.jobs.fine_tuning.whisper import token_loss, trainable_weights
from .program import Program, step
from .quantization import round_all

SIZE, TOKENS, FILTERS, FRAMES, ROWS, LENGTH = 128, 512, 80, 200, 4, 12


def _draw(key: jax.Array) -> dict[str, jax.Array]:
    layers: dict[str, tuple[int, ...]]
    layers = {"encoder.conv1": (SIZE, FILTERS, 3), "encoder.conv2": (SIZE, SIZE, 3)}
    for part, attentions in {"encoder": ["self"], "decoder": ["self", "encoder"]}.items():
        layer = f"{part}.layers.0"
        norms = [f"{layer}.{x}_attn_" for x in attentions] + [f"{layer}.final_", f"{part}."]
        layers |= {f"{x}layer_norm": (SIZE,) for x in norms}
        layers |= {f"{layer}.fc1": (4 * SIZE, SIZE), f"{layer}.fc2": (SIZE, 4 * SIZE)}
        for kind in attentions:
            layers |= {f"{layer}.{kind}_attn.{x}_proj": (SIZE, SIZE) for x in (*"qkv", "out")}
        layers[f"{part}.embed_positions"] = FRAMES, SIZE
    layers["decoder.embed_tokens"] = TOKENS, SIZE
    params, keys = {}, jax.random.split(key, len(layers))
    for layer_key, (name, shape) in zip(keys, layers.items(), strict=True):
        params[f"{name}.weight"] = 0.05 * jax.random.normal(layer_key, shape) + ("norm" in name)
        if "embed" not in name:
            params[f"{name}.bias"] = jnp.zeros(shape[0])
    return params


def _batch(key: jax.Array) -> dict[str, jax.Array]:
    return {
        "features": jax.random.normal(key, (ROWS, FRAMES, FILTERS)),
        "paddings": jnp.zeros((ROWS, FRAMES)),
        "prefix": jnp.ones((ROWS, 4), jnp.int32),
        "labels": jax.random.randint(key, (ROWS, LENGTH), 1, TOKENS),
        "label_paddings": jnp.zeros((ROWS, LENGTH)),
    }


def _four_bits(key: jax.Array) -> dict[str, Any]:
    batch = _batch(key)
    return round_all(whisper.apply, _draw(key), batch["features"], batch["labels"])


def _all_weights(n: int) -> Program:
    loss = token_loss.loss_function(SpeechConfig(), whisper.apply, np.arange(TOKENS))
    return step(loss, lambda key: (_draw(key), _batch(key)), n)


def _adapters(n: int) -> Program:
    def loss(params: Any, inputs: Any, key: jax.Array) -> Any:
        base, batch = inputs
        apply = trainable_weights.adapters(base, 16, 0).apply
        return token_loss.loss_function(SpeechConfig(), apply, np.arange(TOKENS))(
            params, batch, key
        )

    def start(key: jax.Array) -> tuple[Any, ...]:
        base = _four_bits(key)
        return trainable_weights.adapters(base, 16, 0).params, (base, _batch(key))

    return step(loss, start, n)


def _deployed(n: int) -> Program:
    """The encoder, and a token of each of five hypotheses."""

    def function(params: Any, features: jax.Array, tokens: jax.Array) -> whisper.Decoded:
        encoded = whisper.encode(params, features, jnp.bfloat16)
        memory = whisper.remember(params, encoded, jnp.bfloat16)
        cache, visible = whisper.empty_cache(params, ROWS, 50), jnp.eye(5, 50, dtype=bool)
        visible = jnp.broadcast_to(visible, (ROWS, 5, 50))
        return whisper.decode(params, tokens, jnp.zeros_like(tokens), cache, visible, memory)

    return Program(
        deployed(function),
        lambda key: (_four_bits(key), _batch(key)["features"], _batch(key)["labels"][:, :5]),
    )


PROGRAMS = {"whisper": _all_weights, "whisper_adapters": _adapters, "whisper_4_bits": _deployed}
