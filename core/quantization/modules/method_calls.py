"""The methods of the quantized modules of nnx and equinox; see `marks`.

A method runs on a copy that has the float classes again, so the calls within it are the user's own.
"""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import jax

from ...guards import user_warnings
from .._tracing.arguments import is_array
from .._tracing.call import Call, run_call
from .._tracing.effects import Effects
from .._tracing.objects import walk
from .._tracing.plan import Parameter, Plan
from . import methods
from .calibration import calibrate
from .marks import MARK, Library, needs_mark, warn_of_added_layers


class ManagesWeights(BaseException):
    """Ends the quantized run of a method that changes or copies weights, and needs their floats.

    Such a method loads a checkpoint or takes a step of an optimizer. It is no `Exception`, which
    the method might catch.
    """

    def __init__(self, changed: Any = None):
        super().__init__()
        self.changed = changed  # a weight that it has changed without an optimizer


def make_init(library: Library) -> Callable[..., Any]:
    """Returns the method `init` for the quantized modules of a library."""

    def init(
        module: Any, /, *inputs: Any, method: str | Callable[..., Any] = "__call__", **keywords: Any
    ) -> Any:
        """Returns a copy that has seen one call, and has the clips that its policy learns.

        Args:
            module: is left as it is, and so are the inputs.
            *inputs: of the call, from which the clips get their first values.
            method: the name of the method to call, or a function ``(module, *inputs)``.
            **keywords: of the call.
        """
        earlier = getattr(module, MARK).plan
        params = library.take_arrays(module, only_trained=True)
        plan = Plan(earlier.policy, earlier.sites, edition=earlier.edition)
        plan.constants, plan.kind, plan.lora = earlier.constants, earlier.kind, earlier.lora

        def call(arrays: Mapping[str, Any], /, *inputs: Any, **keywords: Any) -> Any:
            copy = library.copy_in_float(module, arrays)
            if isinstance(method, str):
                return getattr(copy, method)(*inputs, **keywords)
            return method(copy, *inputs, **keywords)

        try:
            clips = calibrate(plan, call, params, inputs, keywords)
        except NameError as error:
            if "unbound axis name" not in str(error):
                raise
            raise ValueError(
                "the module needs a named axis (for batch normalization, for example), but the "
                "axis is not bound during `init`. Pass `init` a function that maps the module over "
                "a batch with that axis name: `method=lambda module, *inputs: ...`."
            ) from error
        return library.mark(library.copy_in_float(module, {}), plan, clips, is_new=False)

    return init


def run_method(
    module: Any,
    method: methods.Method,
    arguments: tuple[Any, Any],
    weights: Mapping[str, Any],
    bind_copy: Callable[[Call, dict[str, Any]], Any],
    review: Callable[[Call], None],
) -> Any:
    """Runs a method of a quantized module.

    Args:
        module: the quantized module.
        method: of its float class.
        arguments: its inputs and keywords.
        weights: those of `Library.find_weights`.
        bind_copy: returns the method of a float copy, with some arrays replaced.
        review: sees the call at its end, and may raise `ManagesWeights`.
    """
    inputs, keywords = arguments
    # On the quantized module: the methods that it calls are quantized, one by one.
    as_written, name = method.bind(module), method.name
    values = (x.value for x in weights.values() if isinstance(x, Parameter))
    has_only_shapes = any(isinstance(x, jax.ShapeDtypeStruct) for x in values)
    if not any(map(needs_mark, weights.values())) or has_only_shapes:
        return as_written(*inputs, **keywords)
    has_run = True

    def run(call: Call, arrays: dict[str, Any]) -> Any:
        nonlocal has_run
        outputs = bind_copy(call, arrays)(*inputs, **keywords)
        if inspect.isgenerator(outputs) or inspect.isfunction(outputs):
            has_run = False
            raise ManagesWeights  # they would keep the copy beyond this call
        return outputs

    try:
        outputs = run_call(weights, arguments, run, review, module)
    except ManagesWeights as signal:
        changed = signal.changed
        if has_run and Effects(arguments).has_iterators:
            raise ValueError(
                f"the method `{name}` modifies the weights of a quantized module, so gossamer must "
                "rerun it, but it may have already consumed an iterator argument. Pass a list "
                "instead of the iterator, or turn the method into a plain function."
            ) from None
    else:
        warn_of_added_layers(weights)
        return outputs
    outputs = as_written(*inputs, **keywords)
    if not isinstance(changed, Parameter) or outputs is module:
        return outputs
    if any(map(is_array, walk(outputs))):  # so it is a forward pass
        user_warnings.warn(
            f"The method `{name}` changes {changed.name} during the forward pass, so the matmuls "
            "in this method run in float, and it cannot run after `pack_model`. Add that weight to "
            "`keep` to leave it in float, or update the weight in a separate method."
        )
    return outputs
