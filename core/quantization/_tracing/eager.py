"""Runs a function operation by operation, so that its Python sees values and not tracers.

Only weights are tracers. An operation that takes one becomes a jaxpr of its own, for the reader;
all other operations run at once, as they would without quantization.

The evaluator is the object that runs these small jaxprs with the reader. The recording is a log of
all operations of an eager call, which is searched for LoRA adapters and for the routers of experts.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import jax
import numpy as np
from jax.core import Trace, Tracer
from jax.extend.core import Primitive, set_current_trace, take_current_trace
from jax.extend.core.primitives import closed_call_p

from ...jax_tools.current_trace import IS_RECORDED, only_evaluates
from .cpu_rewrites.inlining import FlatProgram
from .operands import is_tracked
from .recording import Recording

# In a recording, it stands for a function with a custom derivative, whose body is not seen.
_OPAQUE = Primitive("opaque")


class Evaluator(Protocol):
    """Evaluates the operations on weights that a `WeightTrace` intercepts."""

    def needs(self, operands: Sequence[Any]) -> bool:
        """Whether an operation must be intercepted although none of its operands is a weight."""
        ...

    def evaluate(self, closed: Any, operands: Sequence[Any]) -> list[Any]:
        """Returns the outputs of a jaxpr; these and the operands are arrays or weights."""
        ...

    def as_array(self, value: Any) -> Any:
        """Returns the values of a weight."""
        ...

    def export(self, value: Any) -> Any:
        """Returns the values of a weight for code outside JAX."""
        ...


class NeedsTracing(BaseException):
    """Ends an eager run that must be traced instead. The user's code does not catch it."""


class WeightTracer(Tracer):
    """Stands for a view or concatenation of weights."""

    __slots__ = ("weight",)

    def __init__(self, trace: "WeightTrace", weight: Any):
        super().__init__(trace, weight.like)
        self.weight = weight

    def __array__(self, *args: Any, **kw: Any) -> Any:
        with set_current_trace(self._trace.parent):
            return np.array(self._trace.evaluator.export(self.weight), *args, **kw)

    def tolist(self) -> Any:
        """See `numpy.ndarray.tolist`."""
        return np.asarray(self).tolist()


class WeightTrace(Trace):
    """A JAX trace that sends operations on weights to an evaluator, and others to its parent."""

    def __init__(self, parent: Any, evaluator: Evaluator):
        """Wraps `parent`, the trace that was current, which runs the operations without weights."""
        super().__init__()
        self.parent, self.evaluator = parent, evaluator
        self._recording: Recording | None = None
        # flax tells traces apart by this, and would refuse to change a global `nnx.Rngs` in ours.
        self._weakref = parent._weakref

    @contextlib.contextmanager
    def record(self, weights: Sequence[jax.Array]) -> Iterator[Recording]:
        """Records the operations inside the block, as a function of `weights`."""
        self._recording = Recording(weights)
        with IS_RECORDED(True):
            yield self._recording

    def stage_value(self, val: Any) -> Any:
        """Lets the parent trace turn a constant into an array; a weight's tracer stays as it is."""
        return val if self._owns(val) else self.parent.stage_value(val)

    def process_primitive(self, primitive: Any, tracers: Any, params: Any, /) -> Any:
        """Binds a primitive in the parent trace, or evaluates it as a jaxpr if it has a weight."""
        with set_current_trace(self.parent), IS_RECORDED(False):
            if not self.evaluator.needs(tracers) and not any(map(self._owns, tracers)):
                results = primitive.bind(*tracers, **params)
                result_list = results if primitive.multiple_results else [results]
                self._record(primitive, params, tracers, result_list)
                return results
            # Numbers stay literals, which some primitives need.
            array_positions = [n for n, x in enumerate(tracers) if isinstance(x, jax.Array)]

            def bind(*arrays: Any) -> Any:
                array_by_position = dict(zip(array_positions, arrays, strict=True))
                return primitive.bind(
                    *(array_by_position.get(n, x) for n, x in enumerate(tracers)), **params
                )

            results = self._evaluate(bind, *(tracers[n] for n in array_positions))
        return results if primitive.multiple_results else results[0]

    def _process_function(self, rule: str, /, *arguments: Any, **options: Any) -> Any:
        """Handles a call or `shard_map`, whose Python body may close over weights.

        The operands do not show whether it does, so the operation is always traced to a jaxpr for
        the evaluator. `rule` names the `Trace` method that JAX has called with `arguments` and
        `options`, such as "process_call".
        """
        staged: Any = None

        def stage() -> list[Any]:
            nonlocal staged
            # Within `_evaluate`, the current trace is that of `jax.make_jaxpr`.
            with take_current_trace() as staging_trace:
                staged = getattr(staging_trace, rule)(*arguments, **options)
            return [*staged]

        with set_current_trace(self.parent), IS_RECORDED(False):
            results = self._evaluate(stage)
        # Some rules return JAX's flattened pytree, whose `update` replaces its leaves.
        return staged.update(results) if hasattr(staged, "update") else results

    def _process_custom(self, rule: str, /, *arguments: Any, **options: Any) -> Any:
        """Handles a `custom_jvp` or `custom_vjp` call; `rule` names the `Trace` method for it.

        Outside any transformation the derivative is not needed, so this is an ordinary call.
        Under one, JAX lets either the function or its derivative run here, but not both. A call
        with a weight needs both, so the whole model must be traced instead.
        """
        if only_evaluates(self.parent):
            return self._process_function(rule, *arguments, **options)
        operands = arguments[-1]
        if any(map(self._owns, operands)):
            raise NeedsTracing
        with IS_RECORDED(False):
            results = getattr(self.parent, rule)(*arguments, **options)
        # The parent trace has run the body, so the recording gets one placeholder for the call.
        self._record(_OPAQUE, {}, operands, results)
        return results

    process_call: Any = functools.partialmethod(_process_function, "process_call")
    process_shard_map: Any = functools.partialmethod(_process_function, "process_shard_map")
    process_custom_jvp_call: Any = functools.partialmethod(
        _process_custom, "process_custom_jvp_call"
    )
    process_custom_vjp_call: Any = functools.partialmethod(
        _process_custom, "process_custom_vjp_call"
    )

    def _evaluate(self, function: Callable[..., Any], *operands: Any) -> list[Any]:
        """Traces `function` to a jaxpr, and has the evaluator run it on the tracked weights."""
        jaxpr = jax.make_jaxpr(function)(*operands)
        # What the function closed over may be weights too, so it becomes the first inputs.
        inputs = [*jaxpr.constvars, *jaxpr.invars]
        arrays = *jaxpr.consts, *operands
        program = FlatProgram(
            constvars=[], consts=[], invars=inputs, eqns=jaxpr.eqns, outvars=jaxpr.outvars
        )
        arguments = [x.weight if self._owns(x) else x for x in arrays]
        results = [*map(self._wrap, self.evaluator.evaluate(program, arguments))]
        # A recording, if one is active, gets the whole jaxpr as one call.
        self._record(closed_call_p, {"call_jaxpr": program}, arrays, results)
        return results

    def _record(self, primitive: Any, params: Any, operands: Any, results: Any) -> None:
        """Adds an operation to the recording, if one is active."""
        if self._recording is not None:
            self._recording.add(primitive, params, operands, results)

    def _wrap(self, value: Any) -> Any:
        """Wraps a tracked weight in a tracer; arrays and single elements become concrete values."""
        if is_tracked(value) and value.like.size > 1:
            return WeightTracer(self, value)
        return self.evaluator.as_array(value)  # Python may ask for the number

    def _owns(self, value: Any) -> bool:
        """Whether a value is a weight's tracer of this trace."""
        return isinstance(value, WeightTracer) and value._trace is self


@contextlib.contextmanager
def tracking(evaluator: Evaluator) -> Iterator[WeightTrace]:
    """Makes a `WeightTrace` the current trace."""
    with take_current_trace() as parent:
        trace = WeightTrace(parent, evaluator)
        with set_current_trace(trace):
            yield trace
