"""An ONNX file as a pure function of JAX and its parameters."""

import dataclasses
import functools
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ..guards import user_warnings
from ..jax_tools import trees
from . import _guards, _inputs, _interpreter, _precision
from ._masking import fuse_masked_softmax
from ._reading import read_graph
from ._weights import fold_recurrent_weights, lift_arrays
from .graph import Graph, Input


@dataclasses.dataclass(frozen=True, eq=False)
class GraphFunction:
    """``(params, *inputs) -> outputs`` of a graph whose weights are taken out."""

    graph: Graph = dataclasses.field(repr=False)
    # The weights that earlier releases took for constants, and so left out of their files.
    former_constants: dict[str, np.ndarray] = dataclasses.field(default_factory=dict, repr=False)

    @property
    def inputs(self) -> tuple[Input, ...]:
        """Name, dtype and shape of each input, in order."""
        return self.graph.inputs

    def __call__(
        self, params: Mapping[str, Any], *inputs: Any, tap: _interpreter.Tap | None = None
    ) -> Any:
        """See `OnnxNetwork.apply`; `tap` sees and replaces the results of products."""
        named = self.name_inputs(params, *inputs)
        if trees.is_traced(named):
            return self._run(params, named, tap)
        return self.run_and_verify(functools.partial(self.run_with_checks, tap=tap), params, named)

    def check_inputs(self, params: Mapping[str, Any], *inputs: Any) -> None:
        """Raises the ValueError that a call would raise outside `jit`, as for a wrong token.

        It computes only the indices and integers of the graph, by a program for each shape. With
        quantized parameters it checks the inputs themselves, not what is computed from them.
        """
        named = self.name_inputs(params, *inputs)
        are_plain = all(isinstance(x, np.ndarray | jax.Array) for x in params.values())
        if not are_plain or trees.is_traced((params, named)):
            return
        try:
            is_valid = _compute_validity(self, dict(params), named)
        except ValueError:  # A graph whose shapes depend on values runs only outside `jit`.
            is_valid = False
        if trees.is_traced(is_valid):  # under a caller's `jit`
            return
        if not is_valid or self.loses_units(named):
            self(params, named)

    def name_inputs(self, params: Mapping[str, Any], *inputs: Any) -> dict[str, Any]:
        """Names the inputs of a call, and checks known integers before `jit` cuts off any bits."""
        named = _inputs.name_inputs(self.inputs, inputs)
        _inputs.check_values(self.graph, self._lookups, params, named)
        return named

    def loses_units(self, named: Mapping[str, Any]) -> bool:
        """Tells whether inputs of float64 are so large that the call needs `run_and_verify`."""
        return _inputs.find_lost_units(self.graph, named) is not None

    def run_with_checks(
        self,
        params: Mapping[str, Any],
        named: Mapping[str, Any],
        tap: _interpreter.Tap | None = None,
    ) -> tuple[Any, list[_guards.Check]]:
        """Returns the outputs, and the checks of all nodes. It is pure, and can be compiled."""
        with _guards.recording() as checks:
            return self._run(params, named, tap), checks

    def run_with_validity(
        self, params: Mapping[str, Any], named: Mapping[str, Any]
    ) -> tuple[Any, jax.Array]:
        """Returns the outputs, and whether all checks hold; if not, call `run_and_verify`."""
        outputs, checks = self.run_with_checks(params, named)
        return outputs, jnp.array([check.holds for check in checks], bool).all()

    def run_and_verify(
        self, run: Callable[..., Any], params: Mapping[str, Any], named: Mapping[str, Any]
    ) -> Any:
        """Returns the outputs for known inputs, or raises a ValueError that says what is wrong.

        Args:
            run: `run_with_checks`, perhaps compiled or deployed.
            params: which `run` takes.
            named: the inputs.
        """
        outputs, checks = run(params, named)
        known_checks = [check for check in checks if not trees.is_traced(check)]
        failure = _inputs.find_lost_units(self.graph, named) or _guards.find_failure(known_checks)
        if failure is None:
            return outputs
        if not failure.is_of_precision:
            raise ValueError(failure.message)
        if trees.is_traced(outputs):  # as under `grad`, where they cannot be compared
            user_warnings.warn(f"The result may be wrong: {failure.message}")
            return outputs
        # The graph may discard or clip what did not fit; a run with all bits shows whether it does.
        with jax.enable_x64(True):
            exact, checks = run(params, named)
            if other_failure := _guards.find_failure(checks):
                raise ValueError(other_failure.message)
        if not _precision.agree(outputs, exact):
            raise ValueError(failure.message)
        return outputs

    @functools.cached_property
    def _lookups(self) -> list[_inputs.Lookup]:
        """Found once, since a walk through all nodes is a large part of a short call."""
        return _inputs.find_lookups(self.graph)

    def _run(
        self, params: Mapping[str, Any], named: Mapping[str, Any], tap: _interpreter.Tap | None
    ) -> Any:
        if _inputs.find_rounded(self.graph):
            _precision.warn_of_float64()
        given = {name: jnp.asarray(x) for name, x in (self.former_constants | {**params}).items()}
        given |= {x.name: _inputs.convert(named[x.name], x) for x in self.inputs}
        results = _interpreter.run(self.graph, given, tap)
        outputs = [*map(_convert_output, results, self.graph.outputs)]
        if len(outputs) == 1:
            return outputs[0]
        return dict(zip(self.graph.outputs, outputs, strict=True))


@jax.jit(static_argnums=0)
def _compute_validity(function: GraphFunction, params: Any, named: Any) -> jax.Array:
    """Tells whether all checks hold; `jit` drops the nodes and weights that none of them needs."""
    return function.run_with_validity(params, named)[1]


class OnnxNetwork(NamedTuple):
    """What `from_onnx` gives; it unpacks into the two."""

    apply: GraphFunction
    """``apply(params, *inputs)``, with the inputs in the file's order or as one dictionary by name.
    It returns the one output, or a dictionary of several."""
    params: dict[str, np.ndarray]
    """The weights by their names in the file. Those of external data are mapped from there."""


def from_onnx(path: str | os.PathLike[str]) -> OnnxNetwork:
    """Loads an ONNX model as a JAX function that can be compiled, differentiated and quantized.

    The operators used by encoders, vision models and recurrent networks are supported, for opset 11
    and later. Dynamic dimensions, such as the batch size, may vary between calls.

    LSTM and GRU support all directions, sequence lengths and initial states. Their attributes
    ``clip`` and ``input_forget``, and activations other than sigmoid, tanh and ReLU, raise an
    error.

    Weights inside an ``If`` become ordinary parameters. If no calibration sample reaches a branch,
    its weights are quantized without calibration, or stay in float if the branch does not fit the
    samples' shapes.

    64-bit values are stored in 32 bits unless you set ``JAX_ENABLE_X64=1``. Computing in float64
    triggers a warning. An integer beyond 32 bits raises an error if it is an input, is multiplied,
    or otherwise affects an output.

    Args:
        path: the path of the ONNX file.

    Returns:
        A pair of the function ``apply(params, *inputs)`` and `params`, a dictionary of the weights
        keyed by name.

    Raises:
        ValueError: if the file is corrupt or uses unsupported operators. The message lists all
            unsupported operators.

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
    former_constants = {name: params[name] for name in _find_former_constants(graph) & {*params}}
    return OnnxNetwork(GraphFunction(graph._replace(arrays=constants), former_constants), params)


def read_checked(path: str | os.PathLike[str]) -> Graph:
    """Returns the graph of a file with all weights among its own arrays, if it is supported."""
    try:
        graph = read_graph(Path(path))
        _interpreter.check(graph)
        return fold_recurrent_weights(lift_arrays(graph))
    except ValueError as error:
        raise ValueError(f"{os.fspath(path)}: {error}") from error


def _find_former_constants(graph: Graph) -> set[str]:
    """Names what 0.4.0 held constant (in branches), and 0.5.0 (before an omitted output)."""
    in_branches = set().union(*(node.read_names() for node in graph.nodes if node.branches()))
    beside_omitted = [x for node in graph.all_nodes() if "" in node.outputs for x in node.outputs]
    return in_branches | _interpreter.find_sources(graph, beside_omitted)


def _convert_output(x: Any, name: str) -> jax.Array:
    if not _precision.fits(x):
        raise ValueError(f"the output {name!r} needs more than 32 bits; {_precision.REMEDY}.")
    return jnp.asarray(_precision.narrow(x))


def _is_weight(x: np.ndarray) -> bool:
    """Tells weights from scalars, which are exponents, epsilons and the values of masks."""
    return x.ndim > 0 and x.size > 0 and bool(jnp.issubdtype(x.dtype, jnp.floating))
