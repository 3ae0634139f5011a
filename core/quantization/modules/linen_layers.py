"""Quantized Linen modules whose layers quantize their own activations, as the speech models' do.

Such a class has a field `policy`, which it passes to its layers (see `sites`), a class attribute
`named_policies`, and a method `survey` that runs every layer. Its layers multiply weights that are
floats or codes. So nothing is traced: the subclass that `quantize` returns only quantizes the
weights before it calls the module.

    training        {"params": {layers..., "clips": sites}}, so that any optimizer trains the clips
    the layers      {"params": codes, "clips": sites}, which is also the form of a packed model
"""

import dataclasses
import functools
from collections.abc import Mapping
from typing import Any

import flax.core.scope
import flax.linen as nn
import jax

from ..policy import Policy, dequantize_tree
from ..sites import CALIBRATION, CLIPS, choose_clips, has_codes, quantize_variables, split_clips
from . import methods

# The layers see codes in place of "params". A mutable "calibration" would leave them in float.
_NEVER_MUTABLE = "params", CLIPS, CALIBRATION
_OPTIONS_OF_INIT = "mutable", "capture_intermediates"
_OPTIONS_OF_DROPOUT = "deterministic", "rngs"


def quantize(module: Any, policy: Policy) -> Any:
    """Returns a module like a float one, that follows one of its `named_policies`."""
    if module.parent is not None:
        raise ValueError(
            "a quantized Linen module cannot be a submodule, nor be passed to `nn.apply`. Call its "
            "own `apply` or `bind`, with its own variables."
        )
    return _recast(module, _subclass(methods.float_class(module)), policy)


def _recast(module: Any, kind: type, policy: Policy | None) -> Any:
    fields = {field.name: getattr(module, field.name) for field in dataclasses.fields(module)}
    return kind(**fields | {"policy": policy, "parent": None})


def _layers(module: Any) -> Any:
    """Returns the module of the original class, which expects its weights as codes."""
    return _recast(module, methods.float_class(module), module.policy)


def _in_float(module: Any) -> Any:
    return _recast(module, methods.float_class(module), None)


@functools.cache
def _subclass(kind: type) -> type:
    namespace: dict[str, Any] = {
        name: nn.nowrap(x) for name, x in vars(_Overrides).items() if callable(x)
    }
    return methods.subclass((_subclass, kind), namespace | {methods.FOLLOWS_NAMED_POLICY: True})


def _for_layers(policy: Policy, variables: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the variables with quantized weights, and with the clips in their own collection."""
    variables = split_clips(variables)
    return variables if has_codes(variables) else quantize_variables(policy, variables)


def _narrow(mutable: Any) -> Any:
    return mutable and flax.core.scope.subtract_filters(mutable, _NEVER_MUTABLE)


class _Overrides:
    """The methods in which a quantized module differs from the float one."""

    def apply(
        self: Any, variables: Any, *inputs: Any, mutable: Any = False, **keywords: Any
    ) -> Any:
        """Quantizes the weights, and calls the module's `apply`."""
        given = _for_layers(self.policy, variables)
        result = _layers(self).apply(given, *inputs, mutable=_narrow(mutable), **keywords)
        if mutable is False:
            return result
        outputs, changed = result
        asked = [name for name in variables if flax.core.scope.in_filter(mutable, name)]
        return outputs, {name: variables[name] for name in asked} | changed

    def bind(self: Any, variables: Any, *, rngs: Any = None, mutable: Any = False) -> Any:
        """Quantizes the weights once, for all calls of the module that it returns."""
        given = _for_layers(self.policy, variables)
        return _layers(self).bind(given, rngs=rngs, mutable=_narrow(mutable))

    def init(self: Any, rngs: Any, *inputs: Any, **keywords: Any) -> Any:
        """Initializes as the float module does; the clips start from the inputs."""
        variables = _in_float(self).init(rngs, *inputs, **keywords)
        own = {name: x for name, x in keywords.items() if name not in _OPTIONS_OF_INIT}
        return self.from_float(variables, *inputs, **own)

    def init_with_output(self: Any, rngs: Any, *inputs: Any, **keywords: Any) -> Any:
        """Returns the quantized outputs for the variables of `init`, and these variables."""
        variables = self.init(rngs, *inputs, **keywords)
        own = {name: x for name, x in keywords.items() if name not in _OPTIONS_OF_INIT}
        return self.apply(variables, *inputs, rngs=rngs, **own), variables

    def from_float(self: Any, variables: Any, *inputs: Any, **keywords: Any) -> Any:
        """Returns variables for training, whose clips start from a batch of the module's inputs.

        Packed variables are dequantized. Without inputs, they keep the clips that they have.
        """
        # Clips are chosen without dropout, as the deployed model will need them.
        keywords = {name: x for name, x in keywords.items() if name not in _OPTIONS_OF_DROPOUT}
        given = split_clips(variables)
        params, clips = dequantize_tree(given["params"]), given.pop(CLIPS)
        if inputs or keywords:
            clips = choose_clips(_layers(self), params, *inputs, **keywords)
        elif not has_codes(given) and not jax.tree.leaves(clips):
            raise TypeError(
                "`from_float` needs a batch from which the clipping thresholds start. Pass the "
                "module's inputs after `variables`, as for `apply`."
            )
        learned = {name: x for name, x in clips.items() if jax.tree.leaves(x)}
        return given | {"params": params | ({CLIPS: learned} if learned else {})}

    def clone(self: Any, **changes: Any) -> Any:
        """Clones the module; without a policy, the clone is the float module."""
        copy = _layers(self).clone(**changes)
        return copy if copy.policy is None else quantize(copy, copy.policy)

    def tabulate(self: Any, *inputs: Any, **keywords: Any) -> str:
        """Describes the layers, which are those of the float module."""
        return _in_float(self).tabulate(*inputs, **keywords)
