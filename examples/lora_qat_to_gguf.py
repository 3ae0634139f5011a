"""Fine-tunes SmolLM2-135M on a text file with LoRA and 4-bit QAT, and writes it for llama.cpp.

    pip install gguf
    python examples/lora_qat_to_gguf.py book.txt tuned.gguf --cluster localhost:12345,2,0 &
    python examples/lora_qat_to_gguf.py book.txt tuned.gguf --cluster localhost:12345,2,1
    llama-perplexity -m tuned.gguf -f another_book.txt

Without `--cluster`, one process simulates both nodes. The model is in `llama_with_lora.py`.
"""

import argparse
import functools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gguf
import jax
import llama_with_lora as llama
import numpy as np
import optax
from jax.experimental import multihost_utils
from llama_with_lora import Tree
from tokenizers import Tokenizer

import gossamer
from gossamer.core import processes
from gossamer.core.files.text_file import read_text

Format = gguf.GGMLQuantizationType
BY_LAYER = optax.contrib.MuonDimensionNumbers(1, 2)  # every adapter is [layers, in, out]
OPTIMIZERS = {
    "sparse_adamw": gossamer.sparse_adamw,
    "diloco": functools.partial(gossamer.diloco, matrix_axes=lambda name, shape: BY_LAYER),
    "dense_adamw": functools.partial(gossamer.sparse_adamw, rate=1),
}


def read_windows(text: Path, tokenizer: Path, length: int) -> np.ndarray:
    """Returns the text as shuffled rows of `length` input tokens and one more target."""
    tokens = np.array(Tokenizer.from_file(str(tokenizer)).encode(read_text(text)).ids, np.int32)
    if len(tokens) <= length:
        raise ValueError(f"{text} has only {len(tokens)} tokens; lower --length or add text.")
    windows = np.lib.stride_tricks.sliding_window_view(tokens, length + 1)[::length]
    return np.random.default_rng(0).permutation(windows)


def train(
    model: Callable[..., Any], base: Tree, windows: np.ndarray, mesh: Any, options: Any
) -> Tree:
    """Trains adapters on one window per node and step; returns them with the base weights."""
    warmup = options.steps // 10
    schedule = optax.warmup_cosine_decay_schedule(0, options.learning_rate, warmup, options.steps)
    tx = gossamer.across_nodes(OPTIMIZERS[options.optimizer](schedule), mesh, compact_state=True)

    def loss_of(adapters: Tree, base: Tree, batch: jax.Array) -> jax.Array:
        logits = model({"base": base, "adapters": adapters}, batch[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()

    def train_step(adapters: Tree, state: Any, base: Tree, batch: jax.Array) -> Any:
        loss, gradients = jax.value_and_grad(loss_of)(adapters, base, batch)
        updates, state = tx.update(gradients, state, adapters)
        return optax.apply_updates(adapters, updates), state, loss

    def place(array: np.ndarray, *axes: str) -> jax.Array:  # from each process's own copy
        sharding = jax.NamedSharding(mesh, jax.P(*axes))
        return jax.make_array_from_callback(array.shape, sharding, lambda index: array[index])

    def load_batch(number: int) -> jax.Array:
        return place(windows[(number * mesh.size + np.arange(mesh.size)) % len(windows)], "data")

    step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch"))
    frozen, adapters = jax.tree.map(place, (base, llama.init_adapters(base, options.rank)))
    state = tx.init(adapters)
    for number in range(options.steps):
        adapters, state, loss = step(adapters, state, frozen, load_batch(number))
        print(f"step {number + 1}: loss {float(loss):.3f}", flush=True)
    print(gossamer.measure_traffic(step, adapters, state, frozen, load_batch(0), mesh=mesh))
    return {"base": base, "adapters": jax.device_get(gossamer.mean_model(adapters, state))}


def describe_model(writer: gguf.GGUFWriter, config: Tree, tokenizer: Path) -> None:
    """Adds the architecture and the tokenizer to a GGUF file."""
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_freq_base(config["rope_theta"])

    described = json.loads(tokenizer.read_text(encoding="utf-8"))
    vocabulary = described["model"]["vocab"]
    tokens = sorted(vocabulary, key=vocabulary.get)
    types = {token["content"]: gguf.TokenType.CONTROL for token in described["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([types.get(token, gguf.TokenType.NORMAL) for token in tokens])
    gguf.SpecialVocab(tokenizer.parent, load_merges=True).add_to_gguf(writer, quiet=True)


def write_gguf(
    path: Path, base: Tree, config: Tree, tokenizer: Path, matrix_format: Format = Format.Q4_0
) -> None:
    """Writes merged weights. The embedding gets 8 bits, as `llama-quantize` gives it."""
    unfinished = path.with_name(f"{path.name}.partial")
    writer = gguf.GGUFWriter(unfinished, "llama")
    describe_model(writer, config, tokenizer)

    def add(name: str, weight: Any, kind: Format) -> None:
        writer.add_tensor(f"{name}.weight", gguf.quantize(np.asarray(weight), kind), raw_dtype=kind)

    add("token_embd", base["token_embd"], Format.Q8_0)
    add("output_norm", base["output_norm"], Format.F32)
    half_head = config["hidden_size"] // config["num_attention_heads"] // 2
    for name, stack in jax.device_get(base["layers"]).items():
        # llama.cpp's rotary embedding pairs neighbors, where the model pairs the halves of a head.
        order = np.arange(stack.shape[-1])
        if name in ("attn_q", "attn_k"):
            order = order.reshape(-1, 2, half_head).swapaxes(1, 2).ravel()
        for number, weight in enumerate(stack):
            kind = matrix_format if weight.ndim == 2 else Format.F32
            add(f"blk.{number}.{name}", np.ascontiguousarray(weight.T[order]), kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    unfinished.replace(path)


def make_parser() -> argparse.ArgumentParser:
    """Returns the parser of the command line."""
    parser = argparse.ArgumentParser(description="LoRA and 4-bit QAT, from a text file to GGUF.")
    parser.add_argument("text", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--cluster", help="HOST:PORT,NUMBER,INDEX, or slurm, ompi, mpi4py, k8s")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="or a folder")
    parser.add_argument("--optimizer", choices=OPTIMIZERS, default="sparse_adamw")
    parser.add_argument("--learning-rate", type=float, default=1e-3)
    parser.add_argument("--steps", type=int, default=56)
    parser.add_argument("--length", type=int, default=128, help="tokens per node and step")
    parser.add_argument("--rank", type=int, default=16)
    return parser


def main() -> None:
    """Trains on all processes; the first one writes the file."""
    parser = make_parser()
    options = parser.parse_args()
    if options.output.suffix != ".gguf" or not options.output.parent.is_dir():
        parser.error(f"{options.output} must be a .gguf file in an existing folder.")
    if options.cluster:
        processes.join(options.cluster)  # before anything else uses JAX
    mesh = gossamer.make_mesh((jax.device_count() if options.cluster else 2,), ("data",))
    try:
        config, base, tokenizer = llama.load(options.model)
        windows = read_windows(options.text, tokenizer, options.length)
    except (OSError, ValueError) as error:
        parser.error(str(error))

    policy = gossamer.q4_0(keep="base/token_embd")
    model = gossamer.quantize(functools.partial(llama.apply, config), policy, lora=True)
    params = train(model, base, windows, mesh, options)

    if jax.process_index() == 0:
        merged = gossamer.round_weights(model, params)  # `gguf` finds the trained values in these
        write_gguf(options.output, merged["base"], config, tokenizer)
        print(f"{options.output}: {options.output.stat().st_size:,} bytes")
    multihost_utils.sync_global_devices("the file is written")  # JAX ends a process that is late


if __name__ == "__main__":
    main()
