"""Reports compute/communication overlap in XLA's H100 schedule for `muloco` (no GPU needed).

    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/learners/overlap_on_h100.py

A training step of one of two small Transformers is compiled for eight described GPUs. For
each message between nodes this counts the matrix products between its start and its end. A schedule
shows what may overlap, not what time that saves. XLA warns that the profile lacks other operations.
"""

import argparse
import re
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer
from gossamer.benchmarks._harness import compiled_figures, plain_errors
from gossamer.benchmarks._links import tied_transformer, transformer
from gossamer.benchmarks.devices import compile_ahead
from gossamer.core.wire import hlo

ROWS = 64  # of a step
MESSAGE_MICROSECONDS = 50_000


def lower_step(
    num_nodes: int, model: Any, size: transformer.Size, **options: Any
) -> jax.stages.Lowered:
    """The step on eight GPUs; those of a node share the columns of each weight."""
    devices = np.reshape(compile_ahead.find_gpus(8), (num_nodes, -1))
    mesh = jax.sharding.Mesh(devices, ("data", "fsdp"))
    optimizer = gossamer.across_nodes(gossamer.muloco(1e-3, **options), mesh, "data")

    def step(weights: Any, state: Any, rows: jax.Array) -> Any:
        loss, gradients = jax.value_and_grad(lambda x: model.loss(nn.unbox(x), rows))(weights)
        updates, state = optimizer.update(gradients, state, weights)
        return optax.apply_updates(weights, updates), state, loss

    def annotate(x: np.ndarray) -> Any:
        return nn.Partitioned(jax.ShapeDtypeStruct(x.shape, x.dtype), (None, "fsdp")[: x.ndim])

    weights = jax.tree.map(annotate, model.draw_weights(0, size))
    trained = weights, jax.eval_shape(optimizer.init, weights)
    shardings = nn.get_sharding(trained, mesh)
    jitted = jax.jit(
        gossamer.per_node(step, mesh, batch="rows", local_metrics=True),
        in_shardings=(*shardings, jax.NamedSharding(mesh, jax.P(mesh.axis_names))),
        out_shardings=(*shardings, None),
        donate_argnums=(0, 1),
    )
    return jitted.lower(*trained, jax.ShapeDtypeStruct((ROWS, size.context + 1), jnp.int32))


def count_hidden_products(text: str) -> tuple[dict[str, int], int]:
    """The products in the flight of each message, by its name; and all products outside loops."""
    program = hlo.read(text)
    hidden = {}
    for computation in program.computations.values():
        instructions = computation.instructions
        ends = {x.operands[0]: i for i, x in enumerate(instructions) if x.kind.endswith("-done")}
        for start, instruction in enumerate(instructions):
            if instruction.name in ends and "u8[" in instruction.shape:  # only codes are bytes
                between = instructions[start : ends[instruction.name]]
                hidden[instruction.name] = sum(map(_is_product, between))
    return hidden, sum(map(_is_product, program.computations[program.entry].instructions))


def _is_product(instruction: hlo.Instruction) -> bool:
    """Whether it calls cuBLAS, or a product that Triton has compiled."""
    kernel = r'custom_call_target="__cublas|"kind":"__triton\w*gemm'
    return re.search(kernel, instruction.rest) is not None


def compile_with_profile(step: jax.stages.Lowered, messages: Iterable[str]) -> str:
    """Compiles as after a profiled run on a slow link; by default XLA assumes a fast one."""
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder) / "profile.pbtxt"
        costs = (f'costs {{ name: "{name}" cost_us: {MESSAGE_MICROSECONDS} }}' for name in messages)
        profile.write_text("\n".join(costs))
        options: dict[str, Any] = {
            "xla_gpu_pgle_profile_file_or_directory_path": str(profile),
            "xla_gpu_enable_latency_hiding_scheduler": True,
            # By default one collective is in flight at a time, and those inside a node need theirs.
            "xla_gpu_experimental_parallel_collective_overlap_limit": 8,
        }
        return step.compile(options).as_text() or ""


def main() -> None:
    parser = argparse.ArgumentParser(description="What H100s compute while messages travel.")
    parser.add_argument("--nodes", type=int, choices=[2, 4, 8], default=2)
    parser.add_argument("--layers", type=int, default=1)
    parser.add_argument("--overlap", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--untied", action="store_true", help="the model of from_scratch.py")
    compiled_figures.add_option(parser, __file__)
    options = parser.parse_args()
    jax.config.update("jax_platforms", "cpu")
    size = transformer.SIZES["large"]._replace(layers=options.layers)
    model = transformer if options.untied else tied_transformer
    step = lower_step(options.nodes, model, size, overlap=options.overlap)
    plain = count_hidden_products(step.compile().as_text() or "")
    profiled = count_hidden_products(compile_with_profile(step, plain[0]))
    flags = [name for name in ("overlap", "untied") if getattr(options, name)]
    task = ", ".join([f"{options.nodes} nodes", f"{options.layers} layers", *flags])
    for title, (hidden, total) in {"by default": plain, "with a profile": profiled}.items():
        print(f"{title}: {sum(hidden.values())} of {total} products beside the messages {hidden}")
        figures = {"overlapped_matmuls": sum(hidden.values()), "matmuls": total}
        compiled_figures.store(options.store, task, title, figures)


if __name__ == "__main__":
    plain_errors.run(main)
