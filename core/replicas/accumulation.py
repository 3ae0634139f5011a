"""Keeps a communicating transform training when ``optax.MultiSteps`` wraps it.

``MultiSteps`` runs on each replica separately, outside the transform, which causes two faults:

- It clears its accumulator by multiplying it with zero, so a NaN stays there forever. The transform
  treats a non-finite gradient as zero, and the replica would silently stop learning.
- Its `should_skip_update_fn` sees one replica's gradient. If that replica skipped a microbatch
  alone, the others would wait for it forever, or, under ``jax.vmap``, drift away from it.

A transform cannot ask optax what wraps it, so this module finds ``MultiSteps`` on the call stack,
and replaces two functions of that one object. Runs without a bad gradient keep their results.

`diagnostics.optional(default)` makes a function return `default` if reading the call stack fails.
"""

from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.interpreters import partial_eval

from ..guards import diagnostics
from ..jax_tools import jaxprs
from . import chain_order

ShouldSkip = Callable[..., tuple[jax.Array, Any]]  # (gradients, step, params) -> (skips, report)


class _FromZero:
    """An accumulation rule of ``MultiSteps`` that starts each update's sum from an exact zero."""

    def __init__(self, accumulate: Callable[..., jax.Array]):
        self._accumulate = accumulate

    def __call__(self, gradient: jax.Array, total: jax.Array, *, n_acc: jax.Array) -> jax.Array:
        # `n_acc` is the number of microbatches in `total`.
        return self._accumulate(gradient, jnp.where(n_acc == 0, 0, total), n_acc=n_acc)


@diagnostics.optional(None)
def restart_from_zero() -> None:
    """Makes each enclosing ``MultiSteps`` forget a non-finite sum when its next update begins.

    The accumulator is not in the transform's state, so this replaces the accumulation rule of that
    one ``MultiSteps`` object. Finite sums keep their values. It takes effect in the step that is
    being traced, because ``MultiSteps`` traces the transform for its shapes before it accumulates.
    """
    for call in find_calls():
        wrapper = call.f_locals["self"]
        if not isinstance(wrapper._acc_update, _FromZero):
            wrapper._acc_update = _FromZero(wrapper._acc_update)


class _Together:
    """A `should_skip_update_fn` by which all replicas skip a microbatch if any of them would."""

    def __init__(self, should_skip: ShouldSkip, may_differ: Callable[[ShouldSkip], bool]):
        self.should_skip, self._may_differ = should_skip, may_differ
        self.axis_names: dict[str, None] = {}  # a set, in a fixed order

    def __call__(self, *arguments: Any) -> tuple[jax.Array, Any]:
        """Returns whether to skip, agreed across replicas if needed, and the local report."""
        skips, report = self.should_skip(*arguments)  # of (gradients, step, params)
        # If the replicas may decide differently, the maximum makes all skip when one does.
        may_differ = self._may_differ(self.should_skip)
        if may_differ and _skips_by_local_gradient(self.should_skip, *arguments):
            # `MultiSteps.init` calls this too, possibly outside any `vmap` or `shard_map`.
            for axis_name in filter(_is_bound, self.axis_names):
                skips = jax.lax.pmax(skips.astype(jnp.int32), axis_name) > 0
        return skips, report


@diagnostics.optional(None)
def share_skips(axis_name: str, may_differ: Callable[[ShouldSkip], bool]) -> None:
    """Makes the enclosing ``MultiSteps``, during `init`, agree on skips across replicas.

    An update would be too late for this, since ``MultiSteps`` decides before it calls a transform.

    Args:
        axis_name: the axis of replicas.
        may_differ: given the user's skip function, tells whether replicas must agree on its result.
            It is asked whenever an update is traced.
    """
    for frame in chain_order.callers():
        if frame.f_code is not optax.MultiSteps.init.__code__:
            continue
        multi_steps = frame.f_locals["self"]
        should_skip = multi_steps._should_skip_update_fn
        # `_Together` makes all replicas skip if one does. Each transform calls this; wrap once.
        if not isinstance(should_skip, _Together):
            should_skip = _Together(should_skip, may_differ)
            multi_steps._should_skip_update_fn = should_skip
        should_skip.axis_names[axis_name] = None  # The dictionary serves as an ordered set.


@diagnostics.optional(False)
def may_skip_alone(unguarded: Sequence[FrameType], counts_agreement: bool) -> bool:
    """Tells whether an enclosing ``MultiSteps`` could skip a microbatch on only some replicas.

    The other replicas would then hang in their next collective, so the caller reports it.

    Args:
        unguarded: the stack frames that may see non-finite gradients.
        counts_agreement: whether a skip function that `share_skips` has wrapped really makes the
            replicas agree in this update. Under `across_nodes` it does not.
    """
    for call in find_calls():
        variables = call.f_locals  # of a running `MultiSteps.update`
        should_skip = variables["self"]._should_skip_update_fn
        if isinstance(should_skip, _Together):  # `share_skips` has wrapped it
            if counts_agreement:
                continue
            should_skip = should_skip.should_skip  # the user's own function
        # Inside a guard, gradients are always finite, so this function never skips.
        if should_skip is optax.skip_not_finite and call not in unguarded:
            continue
        step = variables["state"].gradient_step
        if _skips_by_local_gradient(should_skip, variables["updates"], step, variables["params"]):
            return True
    return False


def find_calls() -> list[FrameType]:
    """Returns the stack frame of each running ``MultiSteps.update``."""
    return [x for x in chain_order.callers() if x.f_code is optax.MultiSteps.update.__code__]


def _skips_by_local_gradient(
    should_skip: ShouldSkip, gradients: Any, step: Any, params: Any
) -> bool:
    """Tells whether the decision to skip reads the gradient, and consults no other replica."""

    def decide(gradients: Any) -> jax.Array:
        skips, _ = should_skip(gradients, step, params)
        return skips

    jaxpr = jax.make_jaxpr(decide)(gradients).jaxpr
    # Dead code elimination leaves what the decision needs, and tells which gradients it reads.
    decision, are_read = partial_eval.dce_jaxpr(jaxpr, [True])
    if not any(are_read):
        return False
    has_collective = any(map(jaxprs.names_an_axis, jaxprs.walk(decision)))
    return not has_collective


def _is_bound(axis_name: str) -> bool:
    """Whether an enclosing ``vmap``, ``pmap`` or ``shard_map`` defines this axis name."""
    try:
        jax.lax.axis_size(axis_name)
    except NameError:
        return False
    return True
