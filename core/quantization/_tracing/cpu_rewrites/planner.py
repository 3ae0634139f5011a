"""Plans the rewrites of a jaxpr, and of the jaxprs nested in it.

A "plan" is a jaxpr in which one `AttentionStep` replaces the equations of each attention.
"""

from collections.abc import Sequence
from typing import Any

from jax.extend.core import JaxprEqn

from ....jax_tools.guarded_softmax import is_guarded_softmax
from ....jax_tools.jaxprs import called_jaxpr
from ....kernels.cpp import calls
from .inlining import is_plain_call

# The parameters in which control flow keeps the jaxprs that may hold attention.
_BODIES = {"scan": "jaxpr", "while": "body_jaxpr", "cond": "branches", "remat2": "jaxpr"}


class Planner:
    """Finds the attention of jaxprs, and searches each only once."""

    def __init__(self) -> None:
        self._plans: dict[Any, Any] = {}

    def plan(self, closed: Any) -> Any:
        """Returns a jaxpr with each attention as one `AttentionStep`; unchanged if it has none."""
        if closed not in self._plans:
            self._plans[closed] = self._search(closed)
        return self._plans[closed]

    def encloses_attention(self, equation: JaxprEqn) -> bool:
        """Returns whether an equation is a call, loop or branch with attention in it."""
        return any(self.plan(body) is not body for body in _bodies(equation))

    def _search(self, closed: Any) -> Any:
        """Makes the result of `plan`."""
        if not _has_exponential(closed):  # true of most calls, and quicker to see
            return closed
        from .attention import replace_attention  # late: attention needs a softmax

        return replace_attention(closed, self.encloses_attention)


def _bodies(equation: JaxprEqn) -> Sequence[Any]:
    """Lists the jaxprs of a plain call, a loop, a branch or a checkpoint; others have none."""
    name, options = equation.primitive.name, equation.params
    if name in _BODIES:
        return options["branches"] if name == "cond" else [options[_BODIES[name]]]
    return [called_jaxpr(equation)] if is_plain_call(equation) else []


def _has_exponential(closed: Any) -> bool:
    """Returns whether a jaxpr or any of its bodies may have a softmax."""
    return any(
        equation.primitive.name == "exp"
        or is_guarded_softmax(equation)
        or any(map(_has_exponential, _bodies(equation)))
        for equation in closed.eqns
    )


def make_planner() -> Planner | None:
    """Returns a `Planner`, which finds attention in jaxprs; None without the native kernel."""
    return Planner() if calls.register() else None
