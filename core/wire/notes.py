"""Annotations about communication that transforms leave in a jaxpr; they compile to nothing.

A compiled program tells how large its messages are, but neither which arrays are packed into them
nor how often a branch is taken. `measure_traffic` reads that from these notes.

A note is a no-op in the jaxpr that carries facts, the named tuples below. A transform is an optax
transform that communicates, and an exchange is its `shard_map` of collectives. A node is a group of
devices with fast links; the slow axis is the mesh axis between nodes. Dense training all-reduces
uncompressed gradients. A mark is a `jax.named_scope` that says how often a branch runs; it survives
in the operation names of the compiled HLO.
"""

import contextlib
import contextvars
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.extend
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.interpreters import partial_eval

UNCOMPRESSED = "uncompressed"  # the scope of an exchange with a requested compression ratio of 1
_AT_THE_START = "only_at_the_start"
_AS_A_BRANCH = "as_a_branch"
_PERIOD = contextvars.ContextVar("period", default=1)  # in steps, of the branch that is traced


class Gradients(NamedTuple):
    """What dense training would average."""

    num_bytes: int
    names: tuple[str, ...] = ()  # of the arrays, if several transforms may note the same ones


class Miss(NamedTuple):
    """An array that is sent with far less compression than was asked for, or with none."""

    name: str
    num_bytes: float  # that a node sends of it
    reason: str


class Difference(NamedTuple):
    """A way in which a step on nodes differs from the unchanged program."""

    what: str


class Cause(NamedTuple):
    """A reason for which a transform sends as much as dense training, with the remedy."""

    what: str
    axis_name: str | None = None  # over which the transform sends; None for the axis of nodes
    num_bytes: float | None = None  # that a replica sends for this reason, if it is known


class SlowAxis(NamedTuple):
    """The axis of the mesh that joins the nodes of a step."""

    name: str


class SeparateMesh(NamedTuple):
    """The mesh on which replicas that now share devices would each have their own."""

    names: tuple[str, ...]
    sizes: tuple[int, ...]
    axis_types: tuple[jax.sharding.AxisType, ...]


Fact = Gradients | Miss | Difference | Cause | SlowAxis | SeparateMesh


class _Name(str):
    """A `checkpoint_name` that carries facts; JAX compares and prints it by their text."""

    facts: tuple[Fact, ...]
    is_attached = False  # whether they hold only if the named array is used


def note(*facts: Fact) -> None:
    """Records facts in the jaxpr that is being traced, for `read` to find."""
    name = _Name(facts)
    name.facts = facts
    checkpoint_name(jnp.zeros([]), name)  # an operation that does nothing


def attach(array: jax.Array, fact: Fact) -> jax.Array:
    """Returns `array`, annotated with a fact that counts only if the array is not dead code."""
    name = _Name(fact)
    name.facts, name.is_attached = (fact,), True
    return checkpoint_name(array, name)


def read(jaxpr: Any) -> list[Fact]:
    """Collects the facts that `note` and `attach` have left in a jaxpr and in its nested jaxprs.

    Byte counts are multiplied by the lengths of enclosing scans: ``Gradients(100)`` in a scan of 3
    iterations gives ``Gradients(300)``. Repeated facts are merged, see `_merge_facts`.
    """
    facts = list(_walk_facts(jaxpr, times=1, attached=False))
    # An attached fact counts only if its array is used, so those are read after removing dead code.
    if any(_walk_facts(jaxpr, times=1, attached=True)):
        live_jaxpr, _ = partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
        facts += _walk_facts(live_jaxpr, times=1, attached=True)
    return _merge_facts(facts)


def _walk_facts(jaxpr: Any, times: int, attached: bool) -> Iterator[Fact]:
    """Yields the facts of a jaxpr and its nested jaxprs, with byte counts for all their runs.

    Args:
        jaxpr: its notes are `checkpoint_name` equations whose name is a `_Name`.
        times: how often it runs, which is the product of the lengths of the enclosing scans.
        attached: True yields only the facts of `attach`, and False only those of `note`.
    """
    for equation in jaxpr.eqns:
        name = equation.params.get("name")
        if isinstance(name, _Name) and name.is_attached == attached:
            for fact in name.facts:
                if isinstance(fact, Gradients | Miss):
                    fact = fact._replace(num_bytes=fact.num_bytes * times)  # pyright: ignore[reportArgumentType]
                yield fact
        for inner_jaxpr in jax.extend.core.jaxprs_in_params(equation.params):
            scan_length = equation.params.get("length", 1)
            inner_facts = _walk_facts(inner_jaxpr, times * scan_length, attached)
            if equation.primitive.name == "shard_map":
                # Within one exchange, equal facts come from tracing the same code twice. In two
                # exchanges, they may describe different arrays of one name and size.
                yield from dict.fromkeys(inner_facts)
            else:
                yield from inner_facts


def _merge_facts(facts: list[Fact]) -> list[Fact]:
    """Sums the `Gradients` without names, keeps every `Miss`, and lists each other fact once.

    Each call of a step notes its gradients once, without names, so two calls of 100 bytes give
    ``Gradients(200)``. Each `Miss` stands for bytes that are sent, so equal ones all count.
    """
    unnamed_gradients = [fact for fact in facts if isinstance(fact, Gradients) and not fact.names]
    merged: list[Fact] = []
    if unnamed_gradients:
        merged.append(Gradients(sum(fact.num_bytes for fact in unnamed_gradients)))
    for fact in dict.fromkeys(facts):  # without duplicates, in order
        if fact not in unnamed_gradients and not isinstance(fact, Miss):
            merged.append(fact)
    merged += [fact for fact in facts if isinstance(fact, Miss)]
    return merged


@contextlib.contextmanager
def once_in(num_steps: int) -> Iterator[None]:
    """Marks the operations of a branch that is taken once in `num_steps`; a decorator too."""
    token = _PERIOD.set(_PERIOD.get() * num_steps)
    try:
        with jax.named_scope(f"once_in_{num_steps}_steps"):
            yield
    finally:
        _PERIOD.reset(token)


def is_in_every_step() -> bool:
    """Returns whether what is being traced stands outside the branches of `once_in`."""
    return _PERIOD.get() == 1


def at_the_start() -> Any:
    """Returns a named scope for a branch that only the first training steps take."""
    return jax.named_scope(_AT_THE_START)


def as_a_branch() -> Any:
    """Returns a named scope for a loop that runs at most once, and so acts as a branch."""
    return jax.named_scope(_AS_A_BRANCH)


def is_branch(loop: str) -> bool:
    """Tells whether the text of a compiled loop has the mark of `as_a_branch`."""
    return re.search(rf'{_AS_A_BRANCH}\)*/while"', loop) is not None


def find_shares(text: str) -> set[float]:
    """Parses from HLO text the fractions of steps in which marked operations run.

    `once_in(n)` gives 1 / n, and `at_the_start` gives 0.
    """
    fractions = {1 / int(period) for period in re.findall(r"once_in_(\d+)_steps", text)}
    return fractions | {0.0} if _AT_THE_START in text else fractions
