"""Losses of random operations on examples, weights and earlier results."""

import dataclasses
import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from .operations import BATCH, CLASSES, OPERATIONS, Draw

WIDTH = 4
# `positions` has an element for each example, so it is no part of separable programs.
WEIGHT_SHAPES = {"square": (WIDTH, WIDTH), "narrow": (WIDTH, 3), "bias": (WIDTH,), "gain": ()}
WEIGHT_SHAPES["positions"] = (BATCH,)
MAX_SIZE, MAX_RANK = 1200, 3


class Operation(NamedTuple):
    name: str
    function: Callable  # of the batch and the operands
    operands: list[int]  # positions among the inputs and the earlier results
    shape: tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class Loss:
    """A program whose last result is a single number."""

    operations: list[Operation]
    separable: bool  # see `Draw`
    is_checkpointed: bool

    def __call__(self, weights, batch):
        def evaluate(weights):
            arrays = list_inputs(weights, batch, self.separable)
            for _, function, operands, _ in self.operations:
                arrays.append(function(batch, *(arrays[i] for i in operands)))
            return arrays[-1]

        return (jax.checkpoint(evaluate) if self.is_checkpointed else evaluate)(weights)

    def by_loop(self, weights_of_nodes, batch):
        """The nodes' mean loss, where each computes every operation with weights of its own."""
        nodes = [list_inputs(weights, batch, self.separable) for weights in weights_of_nodes]
        for _, function, operands, shape in self.operations:
            results = [function(batch, *(arrays[i] for i in operands)) for arrays in nodes]
            if BATCH in shape:  # each example counts as the node that has it has computed it
                axis = shape.index(BATCH)
                own = [jnp.split(x, len(nodes), axis)[node] for node, x in enumerate(results)]
                results = [jnp.concatenate(own, axis)] * len(nodes)
            for arrays, result in zip(nodes, results, strict=True):
                arrays.append(result)
        return sum(arrays[-1] for arrays in nodes) / len(nodes)

    def __str__(self):
        names = ["rows", *WEIGHT_SHAPES][: -1 if self.separable else None]
        lines = [f"{index}: {name}" for index, name in enumerate(names)]
        for index, (name, _, operands, shape) in enumerate(self.operations, len(names)):
            lines.append(f"{index}: {name} of {operands}, {shape}")
        return "\n".join(lines)


def list_inputs(weights, batch, separable):
    names = [name for name in WEIGHT_SHAPES if not separable or name != "positions"]
    return [batch["rows"], *(weights[name] for name in names)]


def draw_weights(generator):
    return {name: generator.normal(0, 0.7, shape) for name, shape in WEIGHT_SHAPES.items()}


def draw_batch(generator):
    return {
        "rows": generator.normal(size=(BATCH, WIDTH)),
        "labels": generator.integers(0, CLASSES, BATCH),
        "graphs": np.arange(BATCH) // 2,
    }


def draw_loss(generator, separable):
    """Begins with a layer, draws three to nine operations, and brings all results into the loss."""
    batch = draw_batch(generator)
    shapes = list(map(np.shape, list_inputs(draw_weights(generator), batch, separable)))
    layer, operations = len(shapes), []

    def append(name, function, operands):
        types = [jax.ShapeDtypeStruct(shapes[i], float) for i in operands]
        shape = jax.eval_shape(function, batch, *types).shape
        had_examples = any(BATCH in shapes[i] for i in operands)
        if separable and shape.count(BATCH) > had_examples:
            return
        if math.prod(shape) <= MAX_SIZE and len(shape) <= MAX_RANK:
            operations.append(Operation(name, function, operands, shape))
            shapes.append(shape)

    append("layer", lambda batch, rows, square: rows @ square, [0, 1])
    number = generator.integers(4, 11)
    while len(operations) < number:
        draw = Draw(generator, shapes, separable)
        operation = draw.choice(OPERATIONS)
        try:
            function = operation(draw)
        except LookupError:  # no array suits it
            continue
        if function is not None:
            append(operation.__name__, function, draw.picked)

    used = {index for operation in operations for index in operation.operands}
    terms = []
    for index in [layer, *(i for i in range(layer + 1, len(shapes)) if i not in used)]:
        factors = generator.normal(size=shapes[index])
        if separable and BATCH not in shapes[index]:  # it goes back to the examples
            append("weighted", lambda batch, x, c=factors: (c * x).mean(), [index])
            append("shifted", lambda batch, x, y: x + y, [layer, len(shapes) - 1])
            index, factors = len(shapes) - 1, generator.normal(size=shapes[layer])
        is_linear = not separable and index != layer and generator.integers(2)
        last = jnp.asarray if is_linear else jnp.sin
        append("term", lambda batch, x, c=factors, f=last: (c * f(x)).mean(), [index])
        terms.append(len(shapes) - 1)
    if generator.integers(2):
        append("decay", lambda batch, square: (square**2).mean(), [1])
        terms.append(len(shapes) - 1)
    append("loss", lambda batch, *terms: sum(terms), terms)
    return Loss(operations, separable, is_checkpointed=generator.integers(6) == 0)
