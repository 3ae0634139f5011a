"""The sentence encoder all-MiniLM-L6-v2 in JAX, with weights from the Hugging Face hub.

Weights (safetensors) and vocabulary are downloaded once.  An embedding is the mean hidden state of
a text, scaled to length 1, so that the product of two is their cosine.  The weights are read as
`bert` reads them, and the embedding of the first segment is folded into the position embeddings.

References:
    N. Reimers, I. Gurevych, "Sentence-BERT: Sentence Embeddings using Siamese BERT-Networks", 2019,
        arXiv:1908.10084.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from safetensors.numpy import load_file

from ...core.jax_tools.trees import join
from ...core.models import hub
from ..config import MINILM
from ..networks import Encoder, pool
from ..texts.tokens import Tokenizer
from ._families import DENSE as DENSE
from ._families import NORMS as NORMS
from ._families import read_parameter

FOLDER = "sentence-transformers/all-MiniLM-L6-v2"  # on the hub
BUCKETS = (16, 32, 64, 128, 256)  # lengths to which texts are padded: each is compiled once
ROWS = 32  # texts of a batch


class SentenceEncoder(NamedTuple):
    """An encoder with its parameters and its tokenizer."""

    model: Encoder
    params: Any
    tokenizer: Tokenizer


@functools.cache
def load_minilm(max_length: int = 256) -> SentenceEncoder:
    """Loads the pretrained encoder; ValueError if it cannot be downloaded."""
    tensors = load_file(hub.download(FOLDER, "model.safetensors"))
    vocabulary = hub.download(FOLDER, "vocab.txt").read_text(encoding="utf-8").splitlines()
    return SentenceEncoder(
        Encoder(MINILM, len(vocabulary)),
        convert(tensors, MINILM.layers),
        Tokenizer(vocabulary, max_length),
    )


def convert(tensors: dict[str, np.ndarray], layers: int) -> dict[str, Any]:
    """Parameters of `networks.Encoder` from the `state_dict` of a BERT without a head."""
    encoder = Encoder(dataclasses.replace(MINILM, layers=layers), 1, num_segments=1)
    like = jax.eval_shape(encoder.init, jax.random.key(0), np.ones(1, int))["params"]  # for paths
    params = jax.tree.map_with_path(
        lambda path, _: read_parameter(f"encoder/{join(path)}", {"model_type": "bert"}, tensors),
        like,
    )
    params["positions"] = params["positions"] + params.pop("segments")[:1]
    return jax.tree.map(jnp.asarray, params)


def embed(encoder: SentenceEncoder, texts: Sequence[str]) -> np.ndarray:
    """Embeddings of length 1 of texts, [N, size] float32."""
    encoded = [encoder.tokenizer.encode(text).ids for text in texts]
    embeddings = np.zeros((len(texts), encoder.model.config.size), np.float32)
    order = sorted(range(len(texts)), key=lambda number: len(encoded[number]))
    for start in range(0, len(order), ROWS):
        chosen = order[start : start + ROWS]
        longest = max(len(encoded[number]) for number in chosen)
        ids = np.zeros((ROWS, next(bucket for bucket in BUCKETS if bucket >= longest)), np.int32)
        ids[:, 0] = encoder.tokenizer.start_id  # padding rows must not be empty
        for row, number in zip(ids, chosen, strict=False):
            row[: len(encoded[number])] = encoded[number]
        embeddings[chosen] = np.asarray(_embed(encoder.model, encoder.params, ids))[: len(chosen)]
    return embeddings


@jax.jit(static_argnums=0)
def _embed(model: Encoder, params: Any, ids: jax.Array) -> jax.Array:
    states = pool(jnp.asarray(model.apply({"params": params}, ids)), ids)
    return states / jnp.linalg.norm(states, axis=-1, keepdims=True)
