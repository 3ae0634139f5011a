"""Fine-tunes SmolLM2 on a text file with LoRA, and writes it with 4-bit weights for llama.cpp.

    pip install '.[pretrained]' gguf
    python examples/lora_qat_to_gguf.py book.txt tuned.gguf --general-text varied.txt
    llama-perplexity -m tuned.gguf -f another_book.txt

It trains the adapters in float, and then calibrates the merged weights in llama.cpp's format Q4_0.
`--qat` trains with quantized weights instead. One process simulates two nodes; to use two
processes, start it twice, with `--cluster localhost:12345,2,0` and `--cluster localhost:12345,2,1`.
The model is in `llama_with_lora.py`.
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
from llama_with_lora import Tree, read_windows

import gossamer
from gossamer.core import processes
from gossamer.core.quantization import ScaledWeight

Format = gguf.GGMLQuantizationType
OPTIMIZERS = "diloco", "sparse_adamw", "dense_adamw"


def make_optimizer(name: str, peak_rate: float, steps: int) -> optax.GradientTransformation:
    """Returns an optimizer for the two nodes, with the settings for a short fine-tuning run."""
    schedule = optax.warmup_cosine_decay_schedule(0, peak_rate, steps // 10, steps)
    if name != "diloco":
        return gossamer.sparse_adamw(schedule, rate=1 if name == "dense_adamw" else 100)
    return gossamer.diloco(schedule, inner="adamw_fine_tuning", sync_every=max(2, steps // 20))


def train(
    model: Callable[..., Any], base: Tree, windows: np.ndarray, mesh: Any, options: Any
) -> Tree:
    """Trains adapters on one window per node and step; returns them with the base weights."""
    optimizer = make_optimizer(options.optimizer, options.learning_rate, options.steps)
    nodes = max(2, mesh.size)  # A single device runs two nodes.
    tx = gossamer.across_nodes(optimizer, mesh, num_nodes=nodes)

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
        return place(windows[(number * nodes + np.arange(nodes)) % len(windows)], "data")

    step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch"))
    frozen, adapters = jax.tree.map(place, (base, llama.init_adapters(base, options.rank)))
    state = tx.init(adapters)
    print(f"Training {nodes} nodes on {jax.devices()[0].device_kind}")
    for number in range(options.steps):
        adapters, state, loss = step(adapters, state, frozen, load_batch(number))
        print(f"step {number + 1}: loss {float(loss):.3f}", flush=True)
    print(gossamer.measure_traffic(step, adapters, state, frozen, load_batch(0), mesh=mesh))
    return {"base": base, "adapters": jax.device_get(gossamer.mean_model(adapters, state))}


def describe_model(writer: gguf.GGUFWriter, config: Tree, tokenizer: Path) -> None:
    """Adds the architecture and the tokenizer to a GGUF file."""
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_dimension_count(config["hidden_size"] // config["num_attention_heads"])
    writer.add_rope_freq_base(config["rope_theta"])
    describe_tokenizer(writer, tokenizer, pre_tokenizer="smollm")


def describe_tokenizer(writer: gguf.GGUFWriter, tokenizer: Path, pre_tokenizer: str) -> None:
    """Adds a byte-level BPE tokenizer; `pre_tokenizer` is llama.cpp's name for its word splits."""
    described = json.loads(tokenizer.read_text(encoding="utf-8"))
    vocabulary = described["model"]["vocab"]
    tokens = sorted(vocabulary, key=vocabulary.get)
    types = {token["content"]: gguf.TokenType.CONTROL for token in described["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre_tokenizer)
    writer.add_token_list(tokens)
    writer.add_token_types([types.get(token, gguf.TokenType.NORMAL) for token in tokens])
    gguf.SpecialVocab(tokenizer.parent, load_merges=True).add_to_gguf(writer, quiet=True)


def pack_q4_0(weight: ScaledWeight) -> np.ndarray:
    """Returns the bytes ``[layers, out, in / 32 * 18]`` of Q4_0: a scale, then 32 values."""
    *rows, _ = weight.values.shape
    nibbles = np.asarray(weight.values + 8, np.uint8).reshape(*rows, -1, 2, 16)
    scales = np.ascontiguousarray(weight.scales)[..., None].view(np.uint8)
    # The first 16 values of a group go into the low halves of its bytes.
    blocks = np.concatenate([scales, nibbles[..., 0, :] | nibbles[..., 1, :] << 4], axis=-1)
    return blocks.reshape(*rows, -1)


def write_gguf(
    path: Path, base: Tree, config: Tree, tokenizer: Path, matrix_format: Format = Format.Q4_0
) -> None:
    """Writes merged weights, which may be quantized already. The embedding gets 8 bits."""
    unfinished = path.with_name(f"{path.name}.partial")
    writer = gguf.GGUFWriter(unfinished, "llama")
    describe_model(writer, config, tokenizer)

    def add(name: str, weight: Any, kind: Format) -> None:
        writer.add_tensor(f"{name}.weight", gguf.quantize(np.asarray(weight), kind), raw_dtype=kind)

    add("token_embd", base["token_embd"], Format.Q8_0)
    add("output_norm", base["output_norm"], Format.F32)
    half_head = config["hidden_size"] // config["num_attention_heads"] // 2
    for name, stack in jax.device_get(base["layers"]).items():
        if isinstance(stack, ScaledWeight):
            kind, stack = Format.Q4_0, pack_q4_0(stack)
        elif stack.ndim == 3:
            kind, stack = matrix_format, gguf.quantize(stack.mT, matrix_format)
        else:
            kind = Format.F32
        # llama.cpp's rotary embedding pairs neighbors, where the model pairs the halves of a head.
        order = np.arange(stack.shape[1])
        if name in ("attn_q", "attn_k"):
            order = order.reshape(-1, 2, half_head).swapaxes(1, 2).ravel()
        for number, weight in enumerate(stack):
            writer.add_tensor(f"blk.{number}.{name}.weight", weight[order], raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    unfinished.replace(path)


def make_parser() -> argparse.ArgumentParser:
    """Returns the parser of the command line."""
    parser = argparse.ArgumentParser(description="LoRA in 4 bits, from a text file to GGUF.")
    parser.add_argument("text", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument(
        "--general-text",
        type=Path,
        action="append",
        default=[],
        help="another kind of text to calibrate on, in an equal share; may be repeated",
    )
    parser.add_argument("--qat", action="store_true", help="train in 4 bits; do not calibrate")
    parser.add_argument("--cluster", help="HOST:PORT,NUMBER,INDEX, or slurm, ompi, mpi4py, k8s")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="or a folder")
    parser.add_argument("--optimizer", choices=OPTIMIZERS, default="diloco")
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
    num_devices = jax.device_count() if options.cluster else min(2, jax.device_count())
    mesh = gossamer.make_mesh((num_devices,), ("data",))
    try:
        config, base, tokenizer = llama.load(options.model)
        windows = read_windows(options.text, tokenizer, options.length)
        texts = [options.text, *options.general_text]
        batches = [] if options.qat else llama.make_calibration_batches(texts, tokenizer)
    except (OSError, ValueError) as error:
        parser.error(str(error))
    if not (options.general_text or options.qat):
        print("Without --general-text, the 4-bit model is less accurate on other kinds of text.")

    policy = gossamer.q4_0(keep="base/token_embd")
    model: Any = functools.partial(llama.apply, config)
    if options.qat:
        model = gossamer.quantize(model, policy)
    params = train(model, base, windows, mesh, options)

    # Every process calibrates, since JAX would end one that waits for minutes at the exit.
    if options.qat:
        weights = gossamer.quantized_weights(model, params)
    else:
        small = gossamer.quantize_pretrained(model, params, batches, policy=policy)
        weights = gossamer.quantized_weights(small)
    if jax.process_index() == 0:
        write_gguf(options.output, weights["base"], config, tokenizer)
        print(f"{options.output}: {options.output.stat().st_size:,} bytes")
    multihost_utils.sync_global_devices("the file is written")  # JAX ends a process that is late


if __name__ == "__main__":
    main()
