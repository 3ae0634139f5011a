"""DistilBERT for SST-2 with weights and activations in four bits: accuracy, after training too.

    python benchmarks/quantization/pretrained_classifier.py sst2.tsv

The table has the columns text, label and split.  Training texts calibrate and train, without their
labels; all development texts are classified.
"""

import argparse
import csv
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
from safetensors.flax import load_file
from tokenizers.implementations.bert_wordpiece import BertWordPieceTokenizer

from gossamer.benchmarks._harness import plain_errors
from gossamer.core import hub
from gossamer.core.quantization import distill, quantize_pretrained

NAME = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
LAYERS, HEAD = 6, 64
ROWS, LENGTH = 16, 32  # of a batch that calibrates or trains


def apply(params: dict[str, jax.Array], tokens: jax.Array) -> jax.Array:
    """Logits ``[batch, 2]`` of tokens ``[batch, time]``; zeros are padding."""

    def dense(name: str, x: jax.Array) -> jax.Array:
        return x @ params[f"{name}.weight"].T + params[f"{name}.bias"]

    def normalize(name: str, x: jax.Array) -> jax.Array:
        x = jax.nn.standardize(x, epsilon=1e-12)
        return x * params[f"{name}.weight"] + params[f"{name}.bias"]

    x = params["distilbert.embeddings.word_embeddings.weight"][tokens]
    x += params["distilbert.embeddings.position_embeddings.weight"][: tokens.shape[1]]
    x = normalize("distilbert.embeddings.LayerNorm", x)
    for layer in (f"distilbert.transformer.layer.{number}" for number in range(LAYERS)):
        parts = (dense(f"{layer}.attention.{name}_lin", x) for name in "qkv")
        heads = (part.reshape(*tokens.shape, -1, HEAD) for part in parts)
        mixed = jax.nn.dot_product_attention(*heads, mask=(tokens > 0)[:, None, None])
        x += dense(f"{layer}.attention.out_lin", mixed.reshape(x.shape))
        x = normalize(f"{layer}.sa_layer_norm", x)
        x += dense(
            f"{layer}.ffn.lin2", jax.nn.gelu(dense(f"{layer}.ffn.lin1", x), approximate=False)
        )
        x = normalize(f"{layer}.output_layer_norm", x)
    return dense("classifier", jax.nn.relu(dense("pre_classifier", x[:, 0])))


def main() -> None:
    parser = argparse.ArgumentParser(description="DistilBERT for SST-2 in four bits.")
    parser.add_argument("table", type=Path)
    parser.add_argument("--activation-bits", type=int, default=4)
    parser.add_argument("--steps", type=int, default=150, help="of training")
    parser.add_argument("--run", type=Path, default=Path("runs/distilbert"))
    options = parser.parse_args()
    with options.table.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE))
    params = load_file(hub.download(NAME, "model.safetensors"))
    tokenizer = BertWordPieceTokenizer(str(hub.download(NAME, "vocab.txt")))

    def encode(split: str) -> list[list[int]]:
        return [tokenizer.encode(row["text"]).ids for row in rows if row["split"] == split]

    texts = [tokens for tokens in encode("train") if LENGTH // 2 < len(tokens) <= LENGTH]
    batches = as_batches(texts[: len(texts) // ROWS * ROWS], LENGTH)
    tested = encode("dev")
    labels = np.array([row["label"] == "positive" for row in rows if row["split"] == "dev"])

    def classify(function: Callable[..., Any], params: Any) -> np.ndarray:
        function, predictions = jax.jit(function), []
        for batch in as_batches(tested, max(map(len, tested))):
            predictions.append(function(params, batch).argmax(-1))
        return np.concatenate(predictions)[: len(tested)]

    start = time.perf_counter()
    small = quantize_pretrained(
        apply, params, batches[:35], activation_bits=options.activation_bits
    )
    middle = time.perf_counter()
    trained = distill(small, params, batches, options.run, steps=options.steps)
    print(f"the call: {middle - start:.0f} s; training: {time.perf_counter() - middle:.0f} s")
    exact = classify(apply, params)
    print(f"float    {np.mean(exact == labels):.1%} of {len(labels)} right")
    for name, network in ("rounded", small), ("trained", trained):
        predicted = classify(network.apply, network.params)
        print(
            f"{name}  {np.mean(predicted == labels):.1%}, "
            f"{np.sum(predicted != exact)} answers changed"
        )


def as_batches(texts: list[list[int]], length: int) -> list[np.ndarray]:
    """Filled up with zeros, and with the first texts."""
    padded = np.array([tokens + [0] * (length - len(tokens)) for tokens in texts])
    return list(np.resize(padded, (-(-len(texts) // ROWS), ROWS, length)))


if __name__ == "__main__":
    plain_errors.run(main)
