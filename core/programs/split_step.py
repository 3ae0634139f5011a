"""A training step as two compiled functions, so that a new batch shape compiles only the first.

    outcome = gradient(state, batch),    (state, metrics) = update(state, outcome)

The outcome, which is what `gradient` passes to `update`, has the shapes of the parameters, whatever
the batch. In return, XLA cannot overlap the optimizer's communication with the gradient's
computation.

The caller chooses this form in advance. Splitting only once a second shape has come would compile
the optimizer twice. It would also let a batch meet another compiled function after a restart, whose
last digits differ, so that a run would not resume bit for bit.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

_STATE, _BATCH = 0, 1  # positions among a step's arguments


@dataclasses.dataclass(frozen=True)
class SplitStep:
    """A step in two parts. Under any JAX transformation it is one function, like any other."""

    gradient: Callable[[Any, Any], Any]  # (state, batch) -> outcome
    update: Callable[[Any, Any], Any]  # (state, outcome) -> (state, metrics)

    def __call__(self, state: Any, batch: Any) -> Any:
        """Returns the next state, and the metrics."""
        return self.update(state, self.gradient(state, batch))


@dataclasses.dataclass(frozen=True)
class JittedSplitStep(SplitStep):
    """A step of two jitted parts, whose other attributes, like `lower`, describe the whole step."""

    whole: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "whole"), name)


def jit_parts(step: SplitStep, jit: Callable[..., Any], donate_argnums: int | Sequence[int]) -> Any:
    """Applies ``jit(function, donate_argnums=...)`` to each part of a step.

    A donated argument goes to the last part that reads it.
    """
    donated = {donate_argnums} if isinstance(donate_argnums, int) else set(donate_argnums)
    return JittedSplitStep(
        gradient=jit(step.gradient, donate_argnums=tuple(donated & {_BATCH})),
        update=jit(step.update, donate_argnums=tuple(donated & {_STATE})),
        whole=jit(step.__call__, donate_argnums=donate_argnums),
    )
