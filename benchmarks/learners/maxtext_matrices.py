"""Compares the matrices that `diloco` orthogonalizes with MaxText's own table for Muon.

    pip install 'maxtext[tpu]==0.2.7' 'jax<0.12.2'  # needs Python 3.12; no TPU is used
    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/learners/maxtext_matrices.py

Each model's training step is traced at full size, with no `matrix_axes`; nothing is compiled. The
result of `find_matrices`, from the annotations alone, is compared too.
"""

import argparse
from typing import Any
from unittest import mock

import jax
from flax import nnx

import gossamer
from gossamer.benchmarks._harness import maxtext_trainer, peers, plain_errors
from gossamer.core.gradient_compression import muon
from gossamer.core.replicas import surroundings

MODELS = "llama3-8b", "qwen3-8b", "gemma3-4b", "gpt-oss-20b", "mixtral-8x7b", "deepseek2-16b"


def trace_matrices(step: maxtext_trainer.Step) -> muon.MatrixAxes:
    """Returns the `matrix_axes` with which the update on the nodes is built."""
    build, used = muon.scale_by_muon_or_adam, []

    def watch(*arguments: Any, **options: Any) -> Any:
        if surroundings.are_nodes():
            used.append(options["matrix_axes"])
        return build(*arguments, **options)

    with mock.patch.object(muon, "scale_by_muon_or_adam", watch):
        step.jitted.trace(*step.arguments)
    return used[-1]


def as_sides(axes: Any, shape: tuple[int, ...]) -> set[frozenset[int]] | None:
    """Returns the two sides of a matrix in no order, since Muon commutes with transposition."""
    if axes is None:
        return None
    sides = ([axis % len(shape) for axis in jax.tree.leaves(side)] for side in axes)
    return {frozenset(axis for axis in side if shape[axis] > 1) for side in sides}


def compare(model_name: str, method: str, settings: list[str]) -> None:
    """Prints how many weights of a model disagree with the table, and in which arrays."""
    with maxtext_trainer.build_step(model_name, method, settings) as step:
        by_default = trace_matrices(step)
        tables = peers.require("maxtext.utils.muon_utils")
        table = tables.get_muon_weight_dimension_numbers(step.model, step.config)
    expected = dict(nnx.to_flat_state(table))
    params = nnx.state(step.model, nnx.Param)
    weights = dict(nnx.to_flat_state(nnx.as_pure(params)))
    total = sum(weight.size for weight in weights.values())
    readings = {"diloco": by_default, "find_matrices": gossamer.find_matrices(params)}
    for title, matrix_axes in readings.items():
        wrong = {}
        for keys, weight in weights.items():
            name = "/".join(map(str, keys))
            ours, theirs = matrix_axes(name, weight.shape), expected.get(keys)
            if as_sides(ours, weight.shape) != as_sides(theirs, weight.shape):
                wrong[f"  {name} {weight.shape}: {ours} instead of {theirs}"] = weight.size
        summary = f"{model_name}, {title}: {sum(wrong.values()):,} of {total:,} weights disagree"
        print(summary, *wrong, sep="\n", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Compares Muon's matrices with MaxText's table.")
    parser.add_argument("--models", nargs="+", default=MODELS)
    parser.add_argument("--method", choices=["diloco", "diloco_w4a8"], default="diloco")
    parser.add_argument("--settings", nargs="+", default=[], help="of MaxText, as name=value")
    options = parser.parse_args()
    for name in options.models:
        compare(name, options.method, options.settings)


if __name__ == "__main__":
    plain_errors.run(main)
