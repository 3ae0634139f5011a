"""Compares 4-bit SmolLM2-135M with float32 and llama.cpp on perplexity, size and speed.

    git clone https://github.com/ggml-org/llama.cpp    # conda-forge's is built without AVX2
    cmake -S llama.cpp -B build && cmake --build build
    python3 llama.cpp/convert_hf_to_gguf.py CHECKPOINT --outtype f32 --outfile runs/smollm/F32.gguf
    gossamer bench pretrained_language_model ours novels.txt --max-bytes 90000000 --steps 54
    gossamer bench pretrained_language_model llama.cpp novels.txt --programs build/bin
    gossamer bench pretrained_language_model speed novels.txt --programs build/bin

The network is that of `examples/quantize_smollm.py`.  Perplexity is llama.cpp's: of the second half
of each window of 512 tokens, here of the first 16 of the text.  Calibration, llama.cpp's importance
matrix and training take windows from all over the rest, beyond its first million characters.
`speed`, under `taskset -c 0`, takes the files that the other two have left in the folder: 128
tokens at once with the logits of the last, and 64 tokens one by one in a compiled loop, each into
an empty cache, as `llama-bench` does.
"""

import argparse
import importlib
import json
import lzma
import re
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from gossamer.benchmarks._harness import plain_errors
from gossamer.core.quantization import deployed, distill, load_pretrained, quantize_pretrained

sys.path.append(str(Path(__file__).parents[2] / "examples"))
smollm: Any = importlib.import_module("quantize_smollm")

TESTED, CALIBRATED = 16, 35  # windows
TYPES = ("Q4_0", "Q4_1", "IQ4_NL", "IQ4_XS", "Q4_K_S", "Q4_K_M")
PROMPT, GENERATED = 128, 64  # tokens


def main() -> None:
    parser = argparse.ArgumentParser(description="SmolLM2-135M in four bits.")
    parser.add_argument("what", choices=("ours", "llama.cpp", "speed"))
    parser.add_argument("text", type=Path, help="some million words of English, also as .xz")
    parser.add_argument("--folder", type=Path, default=Path("runs/smollm"))
    parser.add_argument("--programs", type=Path, help="the folder with those of llama.cpp")
    parser.add_argument("--activation-bits", type=int, default=8)
    parser.add_argument("--max-bytes", type=int)
    parser.add_argument("--steps", type=int, default=0, help="of training")
    parser.add_argument("--turns", type=int, default=7)
    options = parser.parse_args()
    if options.what == "llama.cpp" and options.programs is None:
        raise ValueError("`--programs` must be given; see the head of this file.")
    options.folder.mkdir(parents=True, exist_ok=True)
    opener = lzma.open if options.text.suffix == ".xz" else open
    with opener(options.text, "rt", encoding="utf-8") as file:
        text = str(file.read())
    {"ours": run_ours, "llama.cpp": run_llama, "speed": compare_speed}[options.what](text, options)


def spread(tokenizer: Any, text: str, number: int, shift: int = 0) -> list[np.ndarray]:
    """Windows from all over a text, far from those of the test."""
    starts = np.linspace(1_000_000, len(text) - 100_000, number).astype(int) + shift
    return [smollm.windows(tokenizer, text[start : start + 4000])[0] for start in starts]


def run_ours(text: str, options: argparse.Namespace) -> None:
    params, tokenizer = smollm.load()
    tested = smollm.windows(tokenizer, text[:50_000])[:TESTED]
    name = f"a{options.activation_bits}" + (f"-{options.max_bytes}" if options.max_bytes else "")
    path = options.folder / f"{name}.safetensors"
    if not path.exists():
        start = time.perf_counter()
        how = {"activation_bits": options.activation_bits, "max_bytes": options.max_bytes}
        batches = spread(tokenizer, text, CALIBRATED)
        quantize_pretrained(smollm.apply, params, batches, **how).save(path)
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6  # kB on Linux
        print(f"the call: {time.perf_counter() - start:.0f} s, {memory:.1f} GB")
    small = load_pretrained(path, smollm.apply)
    networks = {"float": (smollm.apply, params), name: (small.apply, small.params)}
    if options.steps:
        start = time.perf_counter()
        batches = spread(tokenizer, text, options.steps * 10 // 9, shift=20_000)
        batches = [tokens.reshape(2, -1) for tokens in batches]  # attention takes half the time
        run = options.folder / f"{name}-{options.steps}"
        trained = distill(small, params, batches, run, steps=options.steps)
        print(f"training: {time.perf_counter() - start:.0f} s")
        networks["trained"] = trained.apply, trained.params
    perplexities = {name: perplexity(apply, own, tested) for name, (apply, own) in networks.items()}
    print(f"{path.stat().st_size / 1e6:.1f} MB")
    for name, value in perplexities.items():
        print(f"{name:16}{value:8.2f}{value / perplexities['float'] - 1:+8.1%}")


def perplexity(apply: Callable[..., Any], params: Any, windows: list[np.ndarray]) -> float:
    @jax.jit
    def loss(params: Any, tokens: jax.Array) -> jax.Array:
        half = smollm.WINDOW // 2
        logits = apply(params, tokens)[:, half:-1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, half + 1 :]).mean()

    return float(np.exp(np.mean([loss(params, tokens) for tokens in windows])))


def run_llama(text: str, options: argparse.Namespace) -> None:
    folder, tokenizer = options.folder, smollm.load()[1]
    seen = (tokenizer.decode(tokens[0].tolist()) for tokens in spread(tokenizer, text, CALIBRATED))
    (folder / "seen.txt").write_text("".join(seen), encoding="utf-8")
    (folder / "tested.txt").write_text(text[:50_000], encoding="utf-8")
    exact, importance = folder / "F32.gguf", folder / "importance.gguf"
    call(
        options,
        "imatrix",
        "-m",
        exact,
        "-f",
        folder / "seen.txt",
        "-c",
        512,
        "-o",
        importance,
        "--no-ppl",
    )
    for kind in ("F32", *TYPES):
        path = folder / f"{kind}.gguf"
        if path != exact:
            call(options, "quantize", "--imatrix", importance, exact, path, kind)
        how = "-f", folder / "tested.txt", "-c", 512, "--chunks", TESTED
        (value,) = re.findall(r"PPL = ([\d.]+)", call(options, "perplexity", "-m", path, *how))
        print(f"{kind:8}{path.stat().st_size / 1e6:7.1f} MB{float(value):8.2f}", flush=True)


def compare_speed(text: str, options: argparse.Namespace) -> None:
    params, tokenizer = smollm.load()
    tokens = smollm.windows(tokenizer, text[:50_000])[0]
    floats = jax.tree.map(lambda x: x.astype(jnp.float32), params)
    contenders = {"float32": timer(smollm.step, floats, tokens)}
    for path in sorted(options.folder.glob("a8*.safetensors")):
        small = load_pretrained(path, smollm.apply)
        contenders[path.stem] = timer(deployed(smollm.step), small.params, tokens)
    for kind in ("Q4_0", "IQ4_NL") if options.programs else ():
        contenders[f"llama.cpp {kind}"] = llama_timer(options.folder / f"{kind}.gguf", options)
    turns = [{name: run() for name, run in contenders.items()} for _ in range(1 + options.turns)][
        1:
    ]
    print(f"ms, median (least){PROMPT:>14} tokens{'a token':>18}")
    for name in contenders:
        columns = zip(*(turn[name] for turn in turns), strict=True)
        cells = (f"{1e3 * statistics.median(x):.1f} ({1e3 * min(x):.1f})" for x in columns)
        print(f"{name:20}" + "".join(f"{cell:>18}" for cell in cells))


def timer(step: Callable[..., Any], params: Any, tokens: np.ndarray) -> Callable[[], list[float]]:
    """Gives the seconds of a prompt, and of a single token."""

    @jax.jit
    def read(params: Any, parts: jax.Array) -> jax.Array:
        def advance(cache: Any, numbered: Any) -> tuple[Any, jax.Array]:
            logits, cache = step(params, numbered[1], cache, numbered[0])
            return cache, logits

        cache = smollm.empty_cache(params, 1, PROMPT)
        return jax.lax.scan(advance, cache, (jnp.arange(len(parts)), parts))[1]

    def seconds(parts: np.ndarray) -> float:
        start = time.perf_counter()
        read(params, parts).block_until_ready()
        return (time.perf_counter() - start) / len(parts)

    return lambda: [seconds(tokens[None, :, :PROMPT]), seconds(tokens.T[:GENERATED, None])]


def llama_timer(path: Path, options: argparse.Namespace) -> Callable[[], list[float]]:
    def read() -> list[float]:
        how = "-t", 1, "-p", PROMPT, "-n", GENERATED, "-r", 1, "-o", "jsonl"
        lines = call(options, "bench", "-m", path, *how).splitlines()
        prompt, single = (
            json.loads(line)["avg_ns"] / 1e9 for line in lines if line.startswith("{")
        )
        return [prompt, single / GENERATED]

    return read


def call(options: argparse.Namespace, program: str, *words: Any) -> str:
    """What a program of llama.cpp prints."""
    command = [options.programs / f"llama-{program}", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode:
        raise ValueError(f"llama-{program} failed: {done.stderr[-300:]}")
    return done.stdout + done.stderr


if __name__ == "__main__":
    plain_errors.run(main)
