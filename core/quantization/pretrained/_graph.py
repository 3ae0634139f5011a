"""A traced function as one flat graph of steps, in which it can be cut anywhere.

Calls that take weights are inlined, and a scan over stacked layers is unrolled. Each layer of a
stack is then a `Part` of its own, which is read and rounded without the other layers.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, jaxpr_as_fun

from ... import depthwise
from ...jax_tools import call_rewrites
from ...jax_tools.jaxprs import PLAIN_CALLS, bind, called_jaxpr, interpret, split_scan
from .._tracing import views
from .._tracing.program import Program

# Calls with a custom rule stay whole, since their bodies need not be fit for `grad` or `vmap`.
_INLINED = PLAIN_CALLS | {"remat2"}
# Of these, equal steps are merged, so that layers with the same input are seen to have it.
_REARRANGING = ("reshape", "transpose", "convert_element_type")


class Part(NamedTuple):
    """A parameter, or one layer of a stacked parameter: ``parameter[layer : layer + 1]``."""

    name: str
    layer: int | None = None


# No `repr`: it would follow every path through the graph.
@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Value:
    """An array of the graph: a part, an input, a constant, or the result of a step."""

    bytes: int = 0
    is_activation: bool = False  # it depends on the batch
    weights: frozenset[Part] = frozenset()  # unless it does, the quantized parts that it is made of
    step: "Step | None" = None
    part: Part | None = None
    constant: Any = None
    shape: tuple[int, ...] | None = None  # of the result of an equation


@dataclasses.dataclass(eq=False, repr=False)
class Step:
    """One operation of the graph."""

    position: int  # in the order of the traced function
    name: str  # of its primitive
    function: Callable[[list[Any]], Sequence[Any]]
    operands: Sequence[Value]
    results: list[Value] = dataclasses.field(default_factory=list)

    @property
    def weights(self) -> frozenset[Part]:
        """The quantized parts that its operands are made of."""
        return frozenset().union(*(operand.weights for operand in self.operands))


class Graph(NamedTuple):
    """The ends of a graph; its steps are reached from the outputs."""

    inputs: list[Value]  # the leaves of a batch
    outputs: list[Value]


def flatten(program: Program, quantized: Collection[str], stacked: Collection[str]) -> Graph:
    """Returns the graph of a program.

    Args:
        program: the traced function.
        quantized: the names of the weights that will be quantized.
        stacked: those among them whose layers become parts.
    """
    closed, builder = program.jaxpr, _Builder(quantized, stacked)
    parameters = [builder.read(Part(name)) for name in program.names]
    types = closed.in_avals[len(parameters) :]
    inputs = [Value(_count_bytes(input_type), is_activation=True) for input_type in types]
    outputs = builder.inline(closed, [*parameters, *inputs])
    if builder.has_effects:  # whose order no data flow shows, so the function stays in one piece
        whole = jaxpr_as_fun(closed)
        sizes = map(_count_bytes, closed.out_avals)
        outputs = builder.add("call", lambda x: whole(*x), [*parameters, *inputs], sizes)
    return Graph(inputs, outputs)


def find_steps(outputs: Sequence[Value], *, with_activations: bool) -> list[Step]:
    """Returns the steps that some values need, each as late as it can run.

    Of a step's operands, the one that the function computed last is made first. So what is computed
    early but used late, such as an encoder's keys for every layer of a decoder, waits for its use.
    """
    ordered, visited = [], set()
    waiting: list[tuple[Step, bool]] = []

    def visit(values: Iterable[Value]) -> None:
        steps = [x.step for x in values if x.step and (with_activations or not x.is_activation)]
        waiting.extend((step, False) for step in sorted(steps, key=lambda step: step.position))

    visit(outputs)
    while waiting:  # depth first, without recursion: a network is thousands of steps deep
        step, has_operands = waiting.pop()
        if has_operands:
            ordered.append(step)
        elif step not in visited:
            visited.add(step)
            waiting.append((step, True))
            visit(step.operands)
    return ordered


class _Builder:
    """Adds the equations of jaxprs to a graph."""

    def __init__(self, quantized: Collection[str], stacked: Collection[str]):
        self._quantized, self._stacked = quantized, stacked
        self._parts: dict[Part, Value] = {}
        self._rearranged: dict[Any, list[Value]] = {}
        self._steps = 0
        self.has_effects = False

    def read(self, part: Part) -> Value:
        """Returns the one value of a part."""
        weights = frozenset([part] if part.name in self._quantized else [])
        return self._parts.setdefault(part, Value(weights=weights, part=part))

    def add(
        self,
        name: str,
        function: Callable[[list[Any]], Sequence[Any]],
        operands: Sequence[Value],
        sizes: Iterable[int],
        shapes: Iterable[tuple[int, ...] | None] = (),
    ) -> list[Value]:
        """Adds a step, and returns its results, which have `sizes` bytes."""
        self._steps += 1
        step = Step(self._steps, name, function, operands)
        is_activation = any(operand.is_activation for operand in operands)
        weights = frozenset() if is_activation else step.weights
        step.results = [
            Value(size, is_activation, weights, step, shape=shape)
            for size, shape in itertools.zip_longest(sizes, shapes)
        ]
        return step.results

    def inline(self, closed: Any, arguments: Sequence[Value]) -> list[Value]:
        """Adds all equations of a jaxpr, and returns its outputs."""
        return interpret(closed, arguments, self._add_equation, lambda _, x: Value(constant=x))

    def _add_equation(self, equation: JaxprEqn, operands: list[Value]) -> list[Value]:
        name, options = equation.primitive.name, equation.params
        self.has_effects |= bool(equation.effects)
        is_inlined = name in _INLINED and not call_rewrites.find(equation)
        if is_inlined and any(operand.weights for operand in operands):
            return self.inline(called_jaxpr(equation), operands)
        if name == "scan":
            _, _, scanned = split_scan(options, operands)
            if any(operand.weights and self._has_layers(operand) for operand in scanned):
                return self._unroll(equation, operands)
        is_slice = name in ("slice", "split", "unstack") and self._has_layers(operands[0])
        if is_slice and (layers := self._take_layers(equation, operands[0])):
            return layers

        sizes = [_count_bytes(variable.aval) for variable in equation.outvars]
        run = functools.partial(bind, depthwise.specialize(equation))
        shapes = [getattr(variable.aval, "shape", None) for variable in equation.outvars]
        results = self.add(name, run, operands, sizes, shapes)
        if name in _REARRANGING:
            return self._rearranged.setdefault((name, *options.items(), *operands), results)
        return results

    def _has_layers(self, value: Value) -> bool:
        """Tells whether a value is a parameter, or its cast, that can be read layer by layer."""
        if value.step is not None:
            is_cast = value.step.name == "convert_element_type"
            return is_cast and self._has_layers(value.step.operands[0])
        if value.part is None or value.part.layer is not None:
            return False
        return value.part.name in self._stacked or not value.weights

    def _layer(self, value: Value, layer: int, layers: int) -> Value:
        """Takes ``value[layer : layer + 1]`` of a value with `layers` layers."""
        size = [value.bytes // layers]
        if not self._has_layers(value):
            return self.add("slice", lambda x: [x[0][layer : layer + 1]], [value], size)[0]
        if value.step is None:
            assert value.part is not None
            return self.read(value.part._replace(layer=layer))
        # The layer is taken before the cast, so that the whole stack is never read.
        uncast = self._layer(value.step.operands[0], layer, layers)
        return self.add(value.step.name, value.step.function, [uncast], size)[0]

    def _squeeze(self, value: Value) -> Value:
        return self.add("squeeze", lambda x: [jnp.squeeze(x[0], 0)], [value], [value.bytes])[0]

    def _take_layers(self, equation: JaxprEqn, stack: Value) -> list[Value] | None:
        """Returns the results of a slice or split as parts; None unless each is one whole layer."""
        shape = getattr(equation.invars[0].aval, "shape")  # noqa: B009, not of every abstract value
        results = []
        for view in views.follow(views.View.whole(shape), equation, []):
            keeps_axis = view is not None and view.shape == (1, *shape[1:])
            is_unstacked = equation.primitive.name == "unstack" and equation.params["axis"] == 0
            if view is None or not (keeps_axis or is_unstacked):
                return None
            layer = self._layer(stack, view.start // math.prod(shape[1:]), shape[0])
            results.append(layer if keeps_axis else self._squeeze(layer))
        return results

    def _unroll(self, equation: JaxprEqn, operands: list[Value]) -> list[Value]:
        """Inlines the body of a scan once for each layer."""
        options, layers = equation.params, equation.params["length"]
        constants, carry, scanned = split_scan(options, operands)
        outputs = {}
        for layer in reversed(range(layers)) if options["reverse"] else range(layers):
            slices = [self._squeeze(self._layer(value, layer, layers)) for value in scanned]
            results = self.inline(options["jaxpr"], [*constants, *carry, *slices])
            carry, outputs[layer] = results[: len(carry)], results[len(carry) :]
        stacks = []
        for of_layers in zip(*map(outputs.get, range(layers)), strict=True):
            size = layers * of_layers[0].bytes
            stacks += self.add("stack", lambda x: [jnp.stack(x)], of_layers, [size])
        return [*carry, *stacks]


def _count_bytes(array_type: jax.ShapeDtypeStruct | Any) -> int:
    shape, dtype = getattr(array_type, "shape", ()), getattr(array_type, "dtype", None)
    return 0 if dtype is None else math.prod(shape) * dtype.itemsize
