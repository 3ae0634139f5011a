"""Tells the user when `max_symbols_per_frame` has kept a search from emitting a label.

A compiled program can do that only through a host callback, which `jax.export` refuses. Whether a
program is exported shows when it is lowered, so the report is a primitive with a lowering rule.
"""

import contextlib
import functools
import math
import sys
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

from ...core.guards import user_warnings
from ...core.jaxprs import can_call_host
from ..transcriber.symbol_limit import DEFAULT_LIMIT, MIN_PROBABILITY, log_notice

OnLimit = Callable[[jax.Array], object]

NOTHING_BLOCKED = -math.inf


def report(
    labels: jax.Array, blocked: jax.Array, limit: int | None, on_limit: OnLimit | None
) -> jax.Array:
    """Reports the labels that a search has blocked, and returns `labels` unchanged.

    Args:
        labels: the search's result. The report is part of any program that uses it.
        blocked: for each utterance, the highest log probability of a label that the search would
            have chosen without the limit; `NOTHING_BLOCKED` if there was none.
        limit: the search's `max_symbols_per_frame`.
        on_limit: the caller's replacement for the report.
    """
    if on_limit is not None:
        on_limit(jnp.exp(blocked))
    elif limit is not None:
        return _report.bind(labels, jax.lax.stop_gradient(blocked), limit=limit)
    return labels


def _tell(log_probability: Any, *, limit: int) -> None:
    message = (
        f"The search wanted to emit more than `max_symbols_per_frame={limit}` labels in one frame, "
        "so a transcript may be incomplete. Pass a larger `max_symbols_per_frame`."
    )
    # Correct programs reach the limit too: with an untrained model, or with a limit of their own.
    if limit == DEFAULT_LIMIT and math.exp(log_probability) > MIN_PROBABILITY:
        # Where warnings are errors, raising in the callback would abort the compiled program.
        with contextlib.suppress(user_warnings.GossamerUserWarning):
            user_warnings.warn(message)
            return
    log_notice(message)


def _report_eagerly(labels: jax.Array, blocked: jax.Array, *, limit: int) -> jax.Array:
    if (highest := float(jnp.max(blocked, initial=NOTHING_BLOCKED))) > NOTHING_BLOCKED:
        _tell(highest, limit=limit)
    return labels


def _lower(context: mlir.LoweringRuleContext, labels: Any, blocked: Any, *, limit: int) -> Any:
    # Nothing in a lowering shows that its executable will be serialized, but this import does.
    if not can_call_host(context) or "jax.experimental.serialize_executable" in sys.modules:
        return [labels]

    def with_callback(labels: jax.Array, blocked: jax.Array) -> jax.Array:
        highest = jnp.max(blocked, initial=NOTHING_BLOCKED)
        tell = functools.partial(jax.debug.callback, functools.partial(_tell, limit=limit), highest)
        jax.lax.cond(highest > NOTHING_BLOCKED, tell, lambda: None)
        return labels

    return mlir.lower_fun(with_callback, multiple_results=False)(context, labels, blocked)


def _map(operands: Any, mapped: Any, *, limit: int) -> tuple[jax.Array, int | None]:
    return _report.bind(*operands, limit=limit), mapped[0]


_report = Primitive("report_symbol_limit")
_report.def_impl(_report_eagerly)
_report.def_abstract_eval(lambda labels, blocked, limit: labels)
batching.primitive_batchers[_report] = _map
mlir.register_lowering(_report, _lower)
