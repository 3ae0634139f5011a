"""Estimates the overhead of QAT per training step on an H100 from compiled kernels (not timed).

    pip install qwix
    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/quantization/step_on_h100.py

A step of AdamW for a Transformer in bfloat16 is compiled for a described GPU, so none is needed.
`analysis/roofline.py` tells how its kernels are counted. qwix takes part if it is installed.
"""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax

import gossamer
from gossamer.benchmarks._harness import compiled_figures, peers, plain_errors, plain_transformer
from gossamer.benchmarks.analysis import roofline
from gossamer.benchmarks.devices import compile_ahead

# The attention writes its scores to memory. With longer rows that would hide the rounding's cost.
TIME = 256
VOCABULARY = 4096


def by_qwix(model: Any, dtype: str, tile_size: int | None) -> Any:
    if (qwix := peers.find("qwix")) is None:
        return None
    layers = f"{plain_transformer.DENSE_LAYERS}|head"
    rule = qwix.QtRule(module_path=layers, weight_qtype=dtype, act_qtype=dtype, tile_size=tile_size)
    return qwix.quantize_model(model, qwix.QtProvider([rule]))


# "w4a8" has weights of 4 bits and activations of 8.
CONTENDERS: dict[str, Callable[[Any], Any]] = {
    "w4a4": lambda model: gossamer.quantize(model, gossamer.low_bits(4, 4)),
    "w4a8": lambda model: gossamer.quantize(model, gossamer.low_bits(4, 8)),
    "qwix-w8a8": lambda model: by_qwix(model, "int8", None),
    "qwix-w4a4": lambda model: by_qwix(model, "int4", 32),
}


def compile_step(model: Any, rows: int) -> Any:
    optimizer = optax.adamw(1e-3)

    def loss(variables: Any, batch: jax.Array) -> jax.Array:
        logits = model.apply(variables, batch[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()

    def step(variables: Any, state: Any, batch: jax.Array) -> tuple[Any, Any]:
        updates, state = optimizer.update(jax.grad(loss)(variables, batch), state, variables)
        return optax.apply_updates(variables, updates), state

    def start() -> tuple[Any, Any, jax.Array]:
        batch = jnp.zeros((rows, TIME + 1), jnp.int32)
        variables = model.init(jax.random.key(0), batch[:, :-1])
        return variables, optimizer.init(variables), batch

    on_gpu = jax.NamedSharding(jax.sharding.Mesh(compile_ahead.find_gpus(1)[:1], "one"), jax.P())
    arguments = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=on_gpu), jax.eval_shape(start)
    )
    return jax.jit(step, donate_argnums=(0, 1)).lower(*arguments).compile()


def main() -> None:
    parser = argparse.ArgumentParser(description="Counts a quantized step for an H100.")
    parser.add_argument("--width", type=int, default=2048, choices=[2**x for x in range(6, 14)])
    parser.add_argument("--layers", type=int, default=1)
    parser.add_argument("--rows", type=int, default=32, help=f"of {TIME} tokens, in a batch")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=[*CONTENDERS])
    parser.add_argument("--save", type=Path, help="a folder for the compiled programs")
    compiled_figures.add_option(parser, __file__)
    options = parser.parse_args()
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_enable_compilation_cache", False)
    plain = plain_transformer.Transformer(VOCABULARY, options.width, options.layers, jnp.bfloat16)
    models = {"float": plain} | {name: CONTENDERS[name](plain) for name in options.contenders}

    print("| | ms | Times float | Kernels | Temporaries, GB |\n|---|---|---|---|---|")
    task = f"{options.layers} x {options.width}, {options.rows * TIME} tokens"
    milliseconds = {}
    for name, model in models.items():
        if model is None:
            continue
        compiled = compile_step(model, options.rows)
        if options.save:
            options.save.mkdir(parents=True, exist_ok=True)
            (options.save / f"{name}.hlo").write_text(compiled.as_text())
        kernels = roofline.count_kernels(compiled.as_text())
        milliseconds[name] = 1e3 * sum(kernel.seconds for kernel in kernels)
        time = f"{milliseconds[name]:.2f} | {milliseconds[name] / milliseconds['float']:.2f}"
        gigabytes = compiled.memory_analysis().temp_size_in_bytes / 1e9
        print(f"| {name} | {time} | {len(kernels)} | {gigabytes:.2f} |", flush=True)
        figures = {"ms": milliseconds[name], "kernels": len(kernels), "temporary_gb": gigabytes}
        compiled_figures.store(options.store, task, name, figures)


if __name__ == "__main__":
    plain_errors.run(main)
