"""Makes a joiner that uses flax modules safe to call inside a JAX loop.

Such a joiner is not pure: linen creates parameters in the first call, and NNX counts the random
keys that it has used. So the joiner is called once outside the loop, where these side effects
belong. Under `jax.jit` the compiler removes the rest of that call.

Flax is looked up among the imported modules: a script that has not imported it has no such joiner.

A transducer's joiner maps encoder `frames` and predictor outputs (`prefixes`) to the logits of each
lattice *node*, a pair of a frame and a label prefix.
"""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

import jax

Joiner = Callable[[jax.Array, jax.Array], jax.Array]


def prepare_joiner(joiner: Joiner, frames: jax.Array, prefixes: jax.Array) -> tuple[Joiner, int]:
    """Calls `joiner` once; returns a pure version of it, and its number of logits per node."""
    pure_joiner = _freeze_nnx_state(joiner)
    logits, first_layers = _record_linen_layers(joiner, frames, prefixes)

    def checked_joiner(frames: jax.Array, prefixes: jax.Array) -> jax.Array:
        errors = sys.modules.get("flax.errors")
        state_errors = (errors.TraceContextError,) if errors else ()
        try:
            logits, layers = _record_linen_layers(pure_joiner, frames, prefixes)
        except state_errors as error:
            raise ValueError(
                "`joiner` changes the state of an NNX module. For dropout, pass the module or one "
                "of its methods as `joiner`, not a function that closes over it. For other state, "
                "such as batch statistics, compute all logits and use `transducer_loss`."
            ) from error
        # A layer that the first call did not create would have other parameters in the loop.
        if new_layers := layers - first_layers:
            raise ValueError(
                f"`joiner` creates a new linen layer in each call, here {min(new_layers)}. Create "
                "the layer outside the function, or make the joiner a module."
            )
        return logits

    return checked_joiner, logits.shape[-1]


def _record_linen_layers(joiner: Joiner, *inputs: jax.Array) -> tuple[jax.Array, set[str]]:
    """Calls `joiner`; returns its logits, and the paths of the linen layers that it initialized.

    Only layers with parameters count, and only during a model's `init`. Comparing the paths of two
    calls reveals a joiner that creates new layers each time.
    """
    linen, paths = sys.modules.get("flax.linen"), set()
    if linen is None:
        return joiner(*inputs), paths

    def record(method: Callable[..., Any], args: Any, kwargs: Any, context: Any) -> Any:
        result, layer = method(*args, **kwargs), context.module
        # A module without a scope is unbound, and has no variables to ask for.
        if layer.scope is not None and layer.is_initializing() and layer.variables.get("params"):
            paths.add("/".join(layer.path))
        return result

    with linen.intercept_methods(record):
        return joiner(*inputs), paths


def _freeze_nnx_state(joiner: Joiner) -> Joiner:
    """Returns a joiner that runs on a fresh copy of its NNX modules' random state in each call.

    Dropout increments a counter in its module, which NNX forbids inside a JAX loop that closes over
    the module. A copy that is made inside the loop may change. Modules are found in the joiner
    itself, as the `self` of a bound method, and among the arguments of a `functools.partial`.
    """
    nnx = sys.modules.get("flax.nnx")
    if nnx is None:
        return joiner

    def make_copier(value: Any) -> Callable[[], Any]:
        """Returns a function that rebuilds `value` with a random state of its own."""
        if isinstance(value, nnx.Module | nnx.Rngs):
            # Unflattening builds new variables around the same keys and counters for each call.
            graph, random_state, other_state = nnx.split(value, nnx.RngState, ...)
            arrays, structure = jax.tree.flatten(random_state)
            # Other variables are shared, so that NNX reports a change to them, which would be lost.
            return lambda: nnx.merge(graph, jax.tree.unflatten(structure, arrays), other_state)
        if inspect.ismethod(value):  # its module is `__self__`, which must be copied too
            return make_copier(functools.partial(value.__func__, value.__self__))
        if isinstance(value, functools.partial):
            copy_function = make_copier(value.func)
            arg_copiers = [make_copier(arg) for arg in value.args]
            keyword_copiers = {name: make_copier(arg) for name, arg in value.keywords.items()}

            def copy_partial() -> Any:
                function = copy_function()
                args = [copy() for copy in arg_copiers]
                keywords = {name: copy() for name, copy in keyword_copiers.items()}
                return functools.partial(function, *args, **keywords)

            return copy_partial
        return lambda: value

    copy_joiner = make_copier(joiner)
    return lambda frames, prefixes: copy_joiner()(frames, prefixes)
