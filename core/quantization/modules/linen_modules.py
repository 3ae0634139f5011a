"""Quantized Linen modules: subclasses whose `apply` runs the float module's, quantized.

The clips are stored among the parameters; `linen_variables.split` separates them from the float
variables. `run_call` runs a function with the given weights quantized, and `Effects` tracks its
changes to Python objects. In `_Overrides`, `self` is the quantized module, and `in_float(self)` the
user's original.
"""

import copy
import dataclasses
import functools
import inspect
import operator
from collections.abc import Callable, Mapping
from typing import Any

import flax.core
import flax.errors
import flax.linen as nn
import jax

from .._tracing.call import Call, run_call
from .._tracing.effects import Effects
from .._tracing.plan import Plan
from .._tracing.traced import has_weights
from . import linen_variables, methods, seen_calls
from .calibration import calibrate
from .marks import MARK

_OPTIONS_OF_INIT = "method", "mutable", "capture_intermediates"
_NO_SUBMODULE = (
    "a quantized Linen module cannot be a submodule. Apply `quantize` to the top-level module "
    "instead, and use `keep` to select the parameters that stay in float."
)


def quantize(module: Any, plan: Plan) -> Any:
    """Returns a copy of a float Linen module whose calls are quantized according to `plan`."""
    if find_plan(module) is not None:
        raise ValueError(
            "the module is quantized already. Pass the original float module to `quantize`."
        )
    if module.parent is not None:
        raise ValueError(_NO_SUBMODULE)
    # The class lets equal models reuse each other's choices of how to quantize each weight.
    plan.kind = type(module)
    quantized_class = _subclass(type(module))
    return _recast(module, quantized_class, {MARK: plan})  # `MARK` names the plan's attribute.


def find_plan(module: Any) -> Plan | None:
    """Returns the plan of a quantized module; None for a float one."""
    return vars(module).get(MARK)


def in_float(module: Any) -> Any:
    """Undoes `quantize`."""
    return _recast(module, methods.float_class(module), {}) if find_plan(module) else module


def _recast(module: Any, kind: type, further: Mapping[str, Any]) -> Any:
    """Shallow-copies a module into the class `kind`, without its plan, adding `further` fields."""
    new = object.__new__(kind)
    vars(new).update({key: x for key, x in vars(module).items() if key != MARK}, **further)
    # Flax's mutable bookkeeping of a module, which the two modules must not share.
    vars(new)["_state"] = copy.copy(module._state)
    return new


@functools.cache
def _subclass(kind: type) -> type:
    """Creates the quantized subclass of a Linen module class, with the methods of `_Overrides`."""
    # `nowrap` keeps Flax from wrapping the overrides as methods that need a bound module.
    namespace: dict[str, Any] = {
        name: nn.nowrap(x) for name, x in vars(_Overrides).items() if callable(x)
    }
    # Declare the attribute that holds the plan as a dataclass field.
    namespace |= {"__annotations__": {MARK: Any}, MARK: dataclasses.field(default=None, repr=False)}
    # Hash like the float module, whose class may define its own hash for unhashable fields.
    namespace["__hash__"] = lambda self: hash(in_float(self))
    namespace["__init_subclass__"] = classmethod(_refuse_subclass)
    return methods.subclass((_subclass, kind), namespace)


def _refuse_subclass(kind: type, **options: Any) -> None:
    """Raises on subclassing a quantized class: only `quantize` can give an instance its plan."""
    del options
    raise TypeError(
        f"{kind.__name__} cannot subclass a quantized Linen module. Make it inherit from the float "
        "class instead, and pass an instance of the subclass to `quantize`."
    )


class _Overrides:
    """The methods in which a quantized module differs from the user's."""

    def apply(self: Any, variables: Any, *inputs: Any, **keywords: Any) -> Any:
        """Calls the module's `apply`, with integer matmuls."""
        module = in_float(self)

        def run(variables: Any) -> Any:
            return module.apply(variables, *inputs, **keywords)

        returns_variables = keywords.get("mutable", False) is not False
        # The objects that the call may change; `_run` carries these side effects out of its trace.
        reachable = module, inputs, keywords
        result = _run(getattr(self, MARK), run, variables, reachable, returns_variables)
        seen_calls.note_variables(variables, result[1] if returns_variables else None)
        return result

    def init(self: Any, rngs: Any, *inputs: Any, **keywords: Any) -> Any:
        """Initializes as the module does; learned clips get their first values from the inputs."""
        variables = in_float(self).init(rngs, *inputs, **keywords)

        def add_calibrated_clips(rerun_init: Callable[..., Any], keywords: Any) -> Any:
            return _calibrate(getattr(self, MARK), rerun_init, variables, inputs, keywords)

        # Calibration needs the activations, so the forward pass of `init` runs a second time.
        return _repeat_init(in_float(self), rngs, keywords, add_calibrated_clips)

    def init_with_output(self: Any, rngs: Any, *inputs: Any, **keywords: Any) -> Any:
        """Like Linen's `init_with_output`, with the outputs of the quantized model."""
        # The model runs again below, so undo what `init` changes in mutable arguments.
        effects = Effects(inputs, keywords)
        variables = self.init(rngs, *inputs, **keywords)
        effects.undo()

        def run_quantized(rerun_init: Callable[..., Any], keywords: Any) -> Any:
            def forward(variables: Any) -> Any:
                return rerun_init(variables, *inputs, **keywords)

            return _run(getattr(self, MARK), forward, variables, reachable=(inputs, keywords))

        outputs = _repeat_init(in_float(self), rngs, keywords, run_quantized)
        return outputs, variables

    def from_float(self: Any, variables: Any, *inputs: Any, **keywords: Any) -> Any:
        """Adds the clips of the policy, if any, to float variables; takes what `apply` takes."""
        plan = getattr(self, MARK)
        # The variables must have neither quantized weights nor clipping thresholds.
        if has_weights(variables) or linen_variables.split(variables, plan)[1]:
            raise ValueError(
                "`from_float` expects float variables, but `variables` are quantized already. Pass "
                "them directly to `apply`."
            )
        # The calibration pass may write to other collections, such as batch statistics.
        keywords = {"mutable": [name for name in variables if name != "params"]} | keywords
        return _calibrate(plan, in_float(self).apply, variables, inputs, keywords)

    def clone(self: Any, *, parent: Any = None, **changes: Any) -> Any:
        """Clones the module, which stays quantized under the same plan.

        Linen's `bind` and `nn.apply` bind a module by cloning it with a scope as its parent. The
        result is then a proxy, since Flax would run the methods of a bound module in float.
        """
        if isinstance(parent, flax.core.Scope):
            return _Bound(self.clone(**changes), parent)
        return quantize(in_float(self).clone(parent=parent, **changes), getattr(self, MARK))

    def tabulate(self: Any, *inputs: Any, **keywords: Any) -> str:
        """Describes the layers, which are those of the float module."""
        return in_float(self).tabulate(*inputs, **keywords)

    def __repr__(self: Any) -> str:
        return f"quantize({in_float(self)!r}, {getattr(self, MARK).describe_bits()!r})"

    def __post_init__(self: Any) -> None:
        super(type(self), self).__post_init__()  # pyright: ignore[reportAttributeAccessIssue]
        if self.parent is not None:  # flax would run the methods in float
            raise ValueError(_NO_SUBMODULE)


class _Bound:
    """A proxy for a bound quantized module, or for one of its submodules or methods.

    `select` leads from the bound float module to the part that the proxy stands for. Each call
    binds the float module anew, to quantized weights.
    """

    def __init__(self, model: Any, scope: Any, select: Callable[[Any], Any] = lambda root: root):
        self._model, self._scope, self._select = model, scope, select

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return self._descend(lambda part: getattr(part, name))

    def __call__(self, *inputs: Any, **keywords: Any) -> Any:
        """Calls the selected part with quantized weights, and writes back changed variables."""
        scope, plan = self._scope, getattr(self._model, MARK)

        def run(variables: Any, /, *inputs: Any, **keywords: Any) -> Any:
            root = self._bind(variables, scope.rng_counters)
            inner_scope = root.scope
            outputs = self._select(root)(*inputs, **keywords)
            return outputs, inner_scope.mutable_variables()

        if scope.flags.get("initializing"):  # by `nn.init`, so there is nothing to quantize yet
            outputs, changed = run(scope.variables(), *inputs, **keywords)
        else:
            outputs, changed = _run(
                plan,
                lambda variables: run(variables, *inputs, **keywords),
                scope.variables(),
                reachable=(inputs, keywords, scope.rng_counters),
                returns_variables=True,
            )
        # The call ran in a temporary scope, so copy its updates, such as batch statistics, back.
        for collection, entries in changed.items():
            for name, value in entries.items():
                scope.put_variable(collection, name, value)
        return outputs

    def unbind(self) -> tuple[Any, Any]:
        """Returns the quantized module and its variables."""
        # Only the root module has an empty path.
        if self._find().scope.path:
            raise ValueError(
                "cannot unbind a submodule of a quantized module, because it would no longer be "
                "quantized. Call the submodule with "
                "`model.apply(variables, method=lambda model: ...)` instead."
            )
        return self._model, self._scope.variables()

    def _bind(self, variables: Any, counters: Any) -> Any:
        """Binds the float module to `variables`, in a new Flax scope that mirrors the proxy's.

        A Flax scope can be used only in the JAX trace that created it, so each call needs its own.
        `counters` counts, for each random stream, the keys that have been drawn from it.
        """
        outer = self._scope
        inner = flax.core.bind(variables, mutable=outer.mutable, flags=outer.flags)
        inner.rngs, inner.rng_counters = outer.rngs, counters
        return in_float(self._model).clone(parent=inner, _deep_clone=True)

    def _find(self) -> Any:
        """Returns the float module's submodule, method or attribute that this proxy stands for.

        Looking it up runs the module's `setup`. Fresh counters keep that from using up the random
        keys of later calls.
        """
        variables, plan = self._scope.variables(), getattr(self._model, MARK)
        # `_root` keeps the module alive, since submodules refer to their parents only weakly.
        self._root = self._bind(variables, dict.fromkeys(self._scope.rngs, 0))
        try:
            return self._select(self._root)
        except flax.errors.ScopeParamShapeError:
            # `setup` has read a packed weight, where Flax expects an array. A quantized call of
            # the identity function returns the weights as arrays.
            dequantized = _run(plan, lambda variables: variables, variables, reachable=())
            self._root = self._bind(dequantized, dict.fromkeys(self._scope.rngs, 0))
            return self._select(self._root)

    def _descend(self, step: Callable[[Any], Any]) -> Any:
        """Applies `step`, an attribute or item access, to the part that this proxy stands for.

        Modules and methods in the result become proxies, so that calling them stays quantized:
        ``bound.encoder`` is a proxy, ``bound.layers`` a tuple of them, ``bound.width`` a number.
        """
        part = _Bound(self._model, self._scope, lambda root: step(self._select(root)))
        selected = part._find()
        if _is_module_or_method(selected):
            return part
        if not any(isinstance(leaf, nn.Module) for leaf in jax.tree.leaves(selected)):
            return selected
        if isinstance(selected, Mapping):
            return {key: part._descend(operator.itemgetter(key)) for key in selected}
        return tuple(part._descend(operator.itemgetter(index)) for index, _ in enumerate(selected))


def _is_module_or_method(value: Any) -> bool:
    return isinstance(value.__self__ if inspect.ismethod(value) else value, nn.Module)


def _run(
    plan: Plan,
    function: Callable[[Any], Any],
    variables: Any,
    reachable: Any,
    returns_variables: bool = False,
) -> Any:
    """Calls ``function(float_variables)`` with quantized weights, and returns its result.

    Args:
        plan: how to quantize each weight.
        function: runs the float module on its variables.
        variables: the quantized module's variables, which include the clipping thresholds.
        reachable: the Python objects that `function` may mutate; such changes outlast its trace.
        returns_variables: whether `function` returns ``(outputs, mutable_collections)``, as Linen's
            `apply` does with `mutable`.
    """
    float_variables, clips = linen_variables.split(variables, plan)
    weights = linen_variables.find_weights(float_variables, clips, plan)

    def call_function(_: Call, quantized_by_path: Mapping[str, Any]) -> Any:
        return function(linen_variables.replace(float_variables, quantized_by_path))

    def restore_float_weights(call: Call) -> None:
        """Keeps quantized weights out of the returned collections, as with ``mutable=True``.

        The caller gets back the weights that it passed, and their thresholds.
        """
        if not returns_variables or call.effects.outputs is None:  # None if `function` has raised
            return

        def restore(path: str, leaf: Any) -> Any:
            is_unchanged_weight = call.find_origin(leaf) == path
            if not is_unchanged_weight:
                return leaf
            # `find_weights` wraps a float weight in a `Parameter`, whose `value` is the array.
            return getattr(weights[path], "value", weights[path])

        outputs, collections = call.effects.outputs
        collections = linen_variables.map_leaves(restore, collections)
        call.effects.outputs = outputs, linen_variables.add_clips(collections, clips)

    return run_call(weights, reachable, call_function, review=restore_float_weights)


def _repeat_init(
    module: Any, rngs: Any, keywords: Mapping[str, Any], use: Callable[..., Any]
) -> Any:
    """Lets `use` repeat the forward pass of a module's `init`, with parameters that exist already.

    Calibration and `init_with_output` need that pass. Linen's `apply` would differ from it: it
    fills caches, and averages batch statistics over axes that only the training step has.

    Args:
        module: the float module.
        rngs: the random keys that were passed to `init`.
        keywords: the keyword arguments that were passed to `init`.
        use: called as ``use(rerun, keywords=...)``, with the keywords that are meant for the
            module's method; ``rerun(variables, *inputs, **keywords)`` returns that method's
            outputs. The result of `use` is returned.
    """
    method = keywords.get("method") or "__call__"

    def call_method(scope: Any, /, *inputs: Any, **keywords: Any) -> Any:
        """Binds the module to `scope`, and calls the method that `init` was asked to run."""
        bound = module.clone(parent=scope, _deep_clone=True)
        if isinstance(method, str):
            return getattr(bound, method)(*inputs, **keywords)
        # A bound method is unbound first, so that it runs on the clone.
        return getattr(method, "__func__", method)(bound, *inputs, **keywords)

    def rerun(is_initializing: bool, variables: Any, /, *inputs: Any, **keywords: Any) -> Any:
        """Runs that method on `variables`, with read-only parameters; returns its outputs."""
        flags = {"initializing": is_initializing}
        # While initializing, the pass creates its other collections anew, as `init` does.
        given = {"params": variables["params"]} if is_initializing else variables
        apply = flax.core.apply(call_method, flax.core.DenyList("params"), flags=flags)
        outputs, _ = apply(given, *inputs, rngs=rngs, **keywords)
        return outputs

    call_keywords = {name: x for name, x in keywords.items() if name not in _OPTIONS_OF_INIT}
    rerun_as_init, rerun_as_apply = functools.partial(rerun, True), functools.partial(rerun, False)
    try:
        return use(rerun_as_init, keywords=call_keywords)
    except flax.errors.FlaxError:
        # A layer such as `nn.WeightNorm` writes parameters while it is initialized, which fails.
        return use(rerun_as_apply, keywords=call_keywords)


def _calibrate(
    plan: Plan, function: Callable[..., Any], variables: Any, inputs: Any, keywords: Any
) -> Any:
    """Returns `variables` plus the clipping thresholds calibrated on one call of `function`.

    That call, ``function(variables, *inputs, **keywords)``, also records in `plan` how each weight
    is quantized.
    """

    def call(params_by_path: Any, other_collections: Any, /, *inputs: Any, **keywords: Any) -> Any:
        """Calls `function` with the flat dictionary of parameters that `calibrate` works on."""
        given = linen_variables.replace({**variables, **other_collections}, params_by_path)
        return function(given, *inputs, **keywords)

    # These may be shapes without values, so they are traced as an input, and not closed over.
    other_collections = {name: x for name, x in variables.items() if name != "params"}
    params_by_path = linen_variables.take_params(variables)
    clips = calibrate(plan, call, params_by_path, (other_collections, *inputs), keywords)
    calibrated = linen_variables.add_clips(variables, clips)
    seen_calls.note_variables(calibrated)
    return calibrated
