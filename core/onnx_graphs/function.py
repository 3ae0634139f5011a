"""An ONNX file as a pure function of JAX and its parameters."""

import contextlib
import dataclasses
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from . import _guards, _inputs, _interpreter, _precision
from ._masking import fuse_masked_softmax
from ._reading import read_graph
from ._weights import fold_recurrent_weights, lift_arrays
from .graph import Graph, Input


@dataclasses.dataclass(frozen=True, eq=False)
class GraphFunction:
    """``(params, *inputs) -> outputs`` of a graph whose weights are taken out."""

    graph: Graph = dataclasses.field(repr=False)
    # Files of release 0.4 lack the weights of branches, which were constants then.
    branch_weights: dict[str, np.ndarray] = dataclasses.field(default_factory=dict, repr=False)
    checks_traced: bool = True  # whether compiled programs check values too; see `_guards`

    @property
    def inputs(self) -> tuple[Input, ...]:
        """Name, dtype and shape of each input, in order."""
        return self.graph.inputs

    def check_inputs(self, params: Mapping[str, Any], *inputs: Any) -> None:
        """Raises a ValueError that names an input with a token beyond its table, or too large.

        A call does so itself, but `jit` cuts integers to 32 bits before that.
        """
        _inputs.check_values(self.graph, params, _inputs.name_inputs(self.inputs, inputs))

    def __call__(
        self, params: Mapping[str, Any], *inputs: Any, tap: _interpreter.Tap | None = None
    ) -> Any:
        """See `OnnxNetwork.apply`; `tap` sees and replaces the results of products."""
        named = _inputs.name_inputs(self.inputs, inputs)
        _inputs.check_values(self.graph, params, named)
        given = {name: jnp.asarray(x) for name, x in (self.branch_weights | {**params}).items()}
        given |= {x.name: _inputs.convert(named[x.name], x) for x in self.inputs}
        with contextlib.nullcontext() if self.checks_traced else _guards.skipped():
            results = _interpreter.run(self.graph, given, tap)
        outputs = [*map(_convert_output, results, self.graph.outputs)]
        if len(outputs) == 1:
            return outputs[0]
        return dict(zip(self.graph.outputs, outputs, strict=True))


class OnnxNetwork(NamedTuple):
    """What `from_onnx` gives; it unpacks into the two."""

    apply: GraphFunction
    """``apply(params, *inputs)``, with the inputs in the file's order or as one dictionary by name.
    It returns the one output, or a dictionary of several."""
    params: dict[str, np.ndarray]
    """The weights by their names in the file. Those of external data are mapped from there."""


def from_onnx(path: str | os.PathLike[str]) -> OnnxNetwork:
    """Reads an ONNX file as a function that JAX can compile, differentiate and quantize.

    It takes the operators of encoders, vision and recurrent networks, from opset 11 on. Sizes that
    the file leaves open, such as the batch size, may differ from call to call.

    Raises:
        ValueError: if the file is damaged, or has operators that are not supported; all are named.

    Example:
        >>> apply, params = gossamer.from_onnx("model.onnx")
        >>> jax.jit(apply)(params, np.ones((3, 64), np.float32)).shape
        (3, 10)
    """
    graph = fuse_masked_softmax(read_checked(path))
    # What decides a shape must be known while JAX traces, so it is no parameter.
    static = _interpreter.find_static_names(graph)
    params = {name: x for name, x in graph.arrays.items() if _is_weight(x) and name not in static}
    constants = {name: x for name, x in graph.arrays.items() if name not in params}
    in_branches = set().union(*(node.read_names() for node in graph.nodes if node.branches()))
    branch_weights = {name: x for name, x in params.items() if name in in_branches}
    return OnnxNetwork(GraphFunction(graph._replace(arrays=constants), branch_weights), params)


def read_checked(path: str | os.PathLike[str]) -> Graph:
    """Returns the graph of a file with all weights among its own arrays, if it is supported."""
    try:
        graph = read_graph(Path(path))
        _interpreter.check(graph)
        return fold_recurrent_weights(lift_arrays(graph))
    except ValueError as error:
        raise ValueError(f"{os.fspath(path)}: {error}") from error


def _convert_output(x: Any, name: str) -> jax.Array:
    if not _precision.fits(x):
        raise ValueError(f"the output {name!r} needs more than 32 bits; {_precision.REMEDY}.")
    return jnp.asarray(_precision.narrow(x))


def _is_weight(x: np.ndarray) -> bool:
    """Tells weights from scalars, which are exponents, epsilons and the values of masks."""
    return x.ndim > 0 and x.size > 0 and bool(jnp.issubdtype(x.dtype, jnp.floating))
