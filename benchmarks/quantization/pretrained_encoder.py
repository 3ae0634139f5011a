"""Compares the speed of 4-bit MiniLM with ONNX Runtime int8 at 16 to 256 tokens on one core.

    taskset -c 0 python benchmarks/quantization/pretrained_encoder.py sst2.tsv

The first column of the table has texts, which are joined to sequences without padding.  Prints the
milliseconds for 1,024 tokens, with attention in the native kernel and with attention left to XLA.
ONNX Runtime runs the published int8 file, and one that its optimizer for Transformers has fused,
which needs the package sympy; the faster of the two counts.  Last comes the distance from float32.
"""

import argparse
import functools
import time
from pathlib import Path

import gossamer.benchmarks._harness  # noqa: F401, which switches ONNX Runtime's telemetry off

# isort: split
import jax
import jax.numpy as jnp
import numpy as np
import onnxruntime
from safetensors.numpy import load_file
from tokenizers.implementations.bert_wordpiece import BertWordPieceTokenizer

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.minilm_peers import HEAD, HEADS, cosine_distance, load_peers
from gossamer.benchmarks._harness.turns import alternate
from gossamer.core import hub
from gossamer.core.quantization import deployed, load_pretrained, quantize_pretrained

NAME, LAYERS = "sentence-transformers/all-MiniLM-L6-v2", 6
TOKENS = 1024  # of a batch
LENGTHS = (16, 32, 64, 128, 256)
CALIBRATION_BATCHES, CALIBRATION_LENGTH = 8, 64


def apply(params: dict[str, jax.Array], tokens: jax.Array) -> jax.Array:
    """The states ``[batch, time, 384]`` of tokens ``[batch, time]``; zeros are padding."""

    def dense(name: str, x: jax.Array) -> jax.Array:
        return x @ params[f"{name}.weight"].T + params[f"{name}.bias"]

    def normalize(name: str, x: jax.Array) -> jax.Array:
        x = jax.nn.standardize(x, epsilon=1e-12)
        return x * params[f"{name}.LayerNorm.weight"] + params[f"{name}.LayerNorm.bias"]

    x = jnp.asarray(params["embeddings.word_embeddings.weight"])[tokens]
    x += params["embeddings.position_embeddings.weight"][: tokens.shape[1]]
    x = normalize("embeddings", x + params["embeddings.token_type_embeddings.weight"][0])
    for layer in (f"encoder.layer.{number}" for number in range(LAYERS)):
        parts = (dense(f"{layer}.attention.self.{name}", x) for name in ("query", "key", "value"))
        heads = (part.reshape(*tokens.shape, HEADS, HEAD) for part in parts)
        mixed = jax.nn.dot_product_attention(*heads, mask=(tokens > 0)[:, None, None])
        x += dense(f"{layer}.attention.output.dense", mixed.reshape(x.shape))
        x = normalize(f"{layer}.attention.output", x)
        hidden = jax.nn.gelu(dense(f"{layer}.intermediate.dense", x), approximate=False)
        x = normalize(f"{layer}.output", x + dense(f"{layer}.output.dense", hidden))
    return x


def main() -> None:
    parser = argparse.ArgumentParser(description="MiniLM in four bits against ONNX Runtime.")
    parser.add_argument("table", type=Path)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--file", type=Path, help="keeps the quantized network for the next run")
    options = parser.parse_args()
    text = read_tokens(options.table)
    params = load_file(hub.download(NAME, "model.safetensors"))
    params = {name: x for name, x in params.items() if not name.endswith("position_ids")}
    if options.file and options.file.exists():
        small = load_pretrained(options.file, apply)
    else:
        batches = text[TOKENS:].reshape(CALIBRATION_BATCHES, -1, CALIBRATION_LENGTH)
        small = quantize_pretrained(apply, params, list(batches), logits=False)
        if options.file:
            small.save(options.file)

    left_to_xla = deployed(apply, native_attention=False)
    peers, exact = load_peers()
    networks = {
        "ours": functools.partial(jax.jit(small.apply), small.params),
        "XLA's attention": functools.partial(jax.jit(left_to_xla), small.params),
        **peers,
    }
    print(f"ONNX Runtime {onnxruntime.__version__}; least processor time in ms")
    print(f"{'batch':12}" + "".join(f"{name:>18}" for name in (*networks, "ONNX / ours")))
    for length in LENGTHS:
        tokens = text[:TOKENS].reshape(-1, length)
        runs = {name: functools.partial(network, tokens) for name, network in networks.items()}
        turns = alternate(runs, options.rounds, clock=time.process_time)
        seconds = {name: min(times) for name, times in turns.items()}
        ratio = min(seconds[name] for name in peers) / seconds["ours"]
        cells = "".join(f"{1e3 * each:18.1f}" for each in seconds.values())
        print(f"{f'{len(tokens)} x {length}':12}{cells}{ratio:18.2f}", flush=True)
    tokens = text[:TOKENS].reshape(-1, LENGTHS[-1])
    expected = exact(tokens)
    distances = (cosine_distance(network(tokens), expected) for network in networks.values())
    print(f"{'1 - cosine':12}" + "".join(f"{distance:18.4f}" for distance in distances))


def read_tokens(table: Path) -> np.ndarray:
    """The tokens of the table's texts, one batch to time and those that calibrate."""
    tokenizer = BertWordPieceTokenizer(str(hub.download(NAME, "vocab.txt")))
    texts = [line.split("\t")[0] for line in table.read_text(encoding="utf-8").splitlines()[1:]]
    tokens = [token for text in tokenizer.encode_batch(texts) for token in text.ids]
    return np.resize(np.array(tokens, np.int32), (1 + CALIBRATION_BATCHES) * TOKENS)


if __name__ == "__main__":
    plain_errors.run(main)
