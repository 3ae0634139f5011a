"""A module of flax linen with the `init` and `apply` of a quantized model."""

import dataclasses
import sys
from collections.abc import Callable, Mapping
from typing import Any

from .._tracing.traced import Traced, has_weights
from ..policy import Policy

_OPTIONS_OF_INIT = "method", "mutable", "capture_intermediates"


@dataclasses.dataclass(frozen=True)
class QuantizedLinen:
    """What `quantize` makes of a module of linen. Its other attributes are the module's."""

    module: Any
    policy: Policy
    sites: Callable[[str], str]

    def init(self, rngs: Any, *inputs: Any, **keywords: Any) -> Any:
        """Initializes as the module does; learned clips get their first values from the inputs."""
        variables = self.module.init(rngs, *inputs, **keywords)
        core = sys.modules["flax.core"]
        method = keywords.get("method") or "__call__"
        rngs = rngs if isinstance(rngs, Mapping) else {"params": rngs}

        def run(scope: Any, *inputs: Any, **keywords: Any) -> Any:
            bound = self.module.clone(parent=scope, _deep_clone=True)
            if isinstance(method, str):
                return getattr(bound, method)(*inputs, **keywords)
            return getattr(method, "__func__", method)(bound, *inputs, **keywords)

        # `init` once more, with these parameters. `apply` would differ: it fills caches, and
        # averages batch statistics over axes that only the training step has.
        again = core.apply(run, core.DenyList("params"), flags={"initializing": True})
        own = {name: x for name, x in keywords.items() if name not in _OPTIONS_OF_INIT}
        return self._convert(again, variables, inputs, own | {"rngs": rngs})

    def from_float(self, variables: Mapping[str, Any], *inputs: Any, **keywords: Any) -> Any:
        """Converts the variables of the float module for this one; takes what `apply` takes."""
        if has_weights(variables):
            raise ValueError("`variables` are quantized already; give them to `apply`.")

        def apply(trained: Mapping[str, Any], *inputs: Any, **keywords: Any) -> Any:
            return self.module.apply({**variables, **trained}, *inputs, **keywords)

        others = [name for name in variables if name != "params"]
        return self._convert(apply, variables, inputs, {"mutable": others} | keywords)

    def apply(self, variables: Mapping[str, Any], *inputs: Any, **keywords: Any) -> Any:
        """Calls the module's `apply`, with integer products."""
        if not has_weights(variables):
            raise ValueError(
                "`variables` are those of the float module; take them from this model's `init`, or "
                "convert them by `model.from_float(variables, x)`."
            )
        return Traced(self.module.apply, variables, inputs, keywords).apply({})

    def clone(self, **changes: Any) -> "QuantizedLinen":
        """Clones the module with changed attributes, and quantizes the clone alike."""
        return dataclasses.replace(self, module=self.module.clone(**changes))

    def __getattr__(self, name: str) -> Any:
        # These would run the module in float.
        if name.startswith("_") or name in ("module", "bind", "init_with_output", "lazy_init"):
            raise AttributeError(f"a quantized module has no `{name}`; use `init` and `apply`.")
        return getattr(self.module, name)

    def _convert(
        self, function: Callable[..., Any], variables: Any, inputs: Any, keywords: Any
    ) -> Any:
        """Returns the variables with trainable weights, for how a function uses their "params"."""
        trained = {"params": variables["params"]}
        traced = Traced(function, trained, inputs, keywords, self.policy, self.sites)
        return type(variables)({**variables, **traced.make_trainable()})
