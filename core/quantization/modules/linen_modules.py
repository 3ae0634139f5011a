"""A module of flax linen with the `init` and `apply` of a quantized model."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from .._tracing.traced import Traced, has_weights
from ..policy import Policy


@dataclasses.dataclass(frozen=True)
class QuantizedLinen:
    """What `quantize` makes of a module of linen. Its other attributes are the module's."""

    module: Any
    policy: Policy
    sites: Callable[[str], str]

    def init(self, rngs: Any, *inputs: Any, **keywords: Any) -> Any:
        """As the module's `init`. Learned clips get their first values from these inputs."""
        variables = self.module.init(rngs, *inputs, **keywords)
        keywords.pop("mutable", None)
        return self.from_float(variables, *inputs, rngs=rngs, **keywords)

    def from_float(self, variables: Mapping[str, Any], *inputs: Any, **keywords: Any) -> Any:
        """The variables of the float module as those of this one; takes what `apply` takes."""
        others = {name: x for name, x in variables.items() if name != "params"}
        if has_weights(variables):
            raise ValueError("`variables` are quantized already; give them to `apply`.")

        def apply(trained: Mapping[str, Any], *inputs: Any, **keywords: Any) -> Any:
            return self.module.apply(others | dict(trained), *inputs, **keywords)

        keywords = {"mutable": [*others]} | keywords
        trained = {"params": variables["params"]}
        traced = Traced(apply, trained, inputs, keywords, self.policy, self.sites)
        return type(variables)(others | traced.make_trainable())  # pyright: ignore[reportCallIssue]

    def apply(self, variables: Mapping[str, Any], *inputs: Any, **keywords: Any) -> Any:
        """As the module's `apply`, with integer products."""
        if not has_weights(variables):
            raise ValueError(
                "`variables` are those of the float module; take them from this model's `init`, or "
                "convert them by `model.from_float(variables, x)`."
            )
        return Traced(self.module.apply, variables, inputs, keywords).apply({})

    def clone(self, **changes: Any) -> "QuantizedLinen":
        """As the module's `clone`."""
        return dataclasses.replace(self, module=self.module.clone(**changes))

    def __getattr__(self, name: str) -> Any:
        # These would run the module in float.
        if name.startswith("_") or name in ("module", "bind", "init_with_output", "lazy_init"):
            raise AttributeError(f"a quantized module has no `{name}`; use `init` and `apply`.")
        return getattr(self.module, name)
