"""Compares the update time of `diloco` with ``optax.contrib.muon`` on one device.

    python benchmarks/learners/muon_update.py

Both update the hidden matrices of a Transformer. A turn has the 14 steps of one round, so the time
of `diloco` includes its outer step.
"""

import argparse
import statistics
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

import gossamer
from gossamer.benchmarks._harness import plain_errors, turns
from gossamer.benchmarks._links.tunable import ROUND


def prepare(optimizer: Any, wrap: Callable[..., Any], gradients: Any) -> Callable[[], Any]:
    """Returns a function that takes the steps of one round."""

    def step(params: Any, state: Any, gradients: Any) -> Any:
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state

    compiled, params = jax.jit(wrap(step), donate_argnums=(0, 1)), optax.tree.zeros_like(gradients)
    carry = params, optimizer.init(params)

    def one_round() -> Any:
        nonlocal carry
        for _ in range(ROUND):
            carry = compiled(*carry, gradients)
        return carry

    return one_round


def main() -> None:
    parser = argparse.ArgumentParser(description="The update of diloco beside optax's Muon.")
    parser.add_argument("--width", type=int, default=512)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    mesh, draw = gossamer.make_mesh((1,), ("data",)), np.random.default_rng(0).standard_normal
    shapes = options.width * np.array([(1, 3), (1, 1), (1, 4), (4, 1)] * options.layers)
    gradients = [draw(tuple(shape), np.float32) for shape in shapes]
    gradients = jax.device_put(gradients, jax.NamedSharding(mesh, jax.P()))

    ours = gossamer.across_nodes(gossamer.diloco(1e-3), mesh)
    peer = optax.contrib.muon(1e-3, weight_decay=1e-4, consistent_rms=0.2)
    contenders = {
        "diloco": prepare(ours, lambda step: gossamer.per_node(step, mesh, batch=None), gradients),
        "optax": prepare(peer, lambda step: step, gradients),
    }
    times = turns.alternate(contenders, options.turns)
    seconds = {name: statistics.median(each) / ROUND for name, each in times.items()}
    for name, value in seconds.items():
        print(f"{name}: {1e3 * value:.0f} ms per step")
    print(f"diloco is {seconds['optax'] / seconds['diloco']:.2f} times as fast")


if __name__ == "__main__":
    plain_errors.run(main)
