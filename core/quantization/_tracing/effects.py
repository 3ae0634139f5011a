"""Carries the side effects of a traced function over to its caller.

The function runs on the caller's own objects, and leaves tracers in them: in a cache, a list of
losses, a variable of nnx. These tracers become further outputs of the jaxpr. Once it has been
evaluated, their values take their places.

A "node" is any Python object reachable from the arguments. Its "contents" are its direct children
by key, index or attribute, which `objects.read` returns and `objects.write` sets in place. A "trace
state" is NNX's record of the one JAX trace in which an object may be changed.
"""

import functools
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
from jax.core import Tracer
from jax.extend.core import take_current_trace

from . import objects

_MAX_SAVED_BYTES = 2**20  # of a NumPy array; larger ones are data, too costly to copy in each call


class Effects:
    """Captures, undoes and replays what one call changes in the objects that it can reach."""

    def __init__(self, *reachable: Any, may_restart: bool = False):
        """Snapshots all that is reachable from some objects, so that `undo` can restore it.

        With `may_restart`, the call may have to run a second time from the same state. `undo` then
        also resets small NumPy arrays and random generators, whose changes `commit` does not
        replay.
        """
        self._roots = [*reachable]
        self._copies: dict[int, tuple[Any, Any, objects.Contents]] = {}  # see `add_copy`
        nodes = objects.walk(self._roots)
        self._before = _take_snapshot(nodes)
        self._after: list[tuple[Any, objects.Contents]] = []  # while the changes are undone
        self._trace_states = _find_trace_states(nodes)
        self._resets: list[Callable[[], Any]] = []
        if may_restart:
            for node in (*nodes, random, np.random):  # the modules have global generators
                if reset := _save_state(node):
                    self._resets.append(reset)
        self.has_iterators = any(isinstance(node, Iterator) for node in nodes)
        self.outputs: Any = None
        self.tracers: list[Any] = []

    def add_copy(self, original: Any, copy: Any) -> None:
        """Lets the function work on a shallow copy, whose changes will go to the original."""
        self._copies[id(copy)] = original, copy, objects.read(copy)

    def is_copy(self, node: Any) -> bool:
        """Tells whether an object stands for one of the caller's."""
        return id(node) in self._copies

    def replace_leaves(self, tree: Any, replace: Callable[[Any], Any]) -> Any:
        """Returns a pytree with the nodes replaced for which `replace` returns another object.

        Unlike `jax.tree.map`, it copies only the containers on the way to a replaced node. The
        others stay the caller's own objects, and an object that occurs twice stays shared.
        """
        # By id: each visited object, kept so that no other object gets its id, and its replacement.
        results: dict[int, tuple[Any, Any]] = {}

        def visit(node: Any) -> Any:
            """Returns a node's replacement: `replace`'s result, a rebuilt container, or itself."""
            if id(node) in results:
                return results[id(node)][1]
            results[id(node)] = node, node  # ends a cycle
            result = replace(node)
            if result is node and objects.is_pytree(node):
                before = objects.read(node)
                after = {key: visit(value) for key, value in before.items()}
                if not objects.are_same(before, after):
                    result = objects.rebuild(node, after)
                    if objects.is_mutable(node):
                        # `commit` carries what the function writes into the copy over to the
                        # caller's container.
                        self.add_copy(node, result)
            results[id(node)] = node, result
            return result

        return visit(tree)

    def capture(self, function: Callable[[], Any]) -> list[Any]:
        """Calls a function inside a trace; returns the tracers that it returned or stored."""
        self._move_to_current_trace()
        self.outputs = function()
        # A tracer may be in the outputs, in the caller's objects, or in the copies of `add_copy`.
        copies = [copy for _, copy, _ in self._copies.values()]
        nodes = objects.walk([self.outputs, self._roots, copies])
        # The function may have created NNX objects, which must later move to the caller's trace.
        self._trace_states += _find_trace_states(nodes)
        with take_current_trace() as trace:
            self.tracers = [x for x in nodes if isinstance(x, Tracer) and x._trace is trace]
        return self.tracers

    def undo(self) -> None:
        """Restores the caller's objects to their state before the call; `commit` may follow."""
        # Save the changed contents first, for `commit` to write back.
        self._after = _take_snapshot([node for node, _ in self._before])
        for node, contents in self._before:
            objects.write(node, contents)
        for reset in self._resets:
            reset()
        self._move_to_current_trace()

    def commit(self, values: Mapping[int, Callable[[], Any]]) -> Any:
        """Replays the call's changes with values in place of tracers; returns the call's outputs.

        `values` maps the id of each tracer to a function that returns its value.
        """
        for node, contents in self._after:
            objects.write(node, contents)
        replacements = dict(values)
        # The function saw copies of some containers. References to a copy become references to its
        # original, which also gets the changes that were made to the copy.
        for original, copy, before in self._copies.values():
            replacements[id(copy)] = lambda original=original: original
            after = objects.read(copy)
            if not objects.are_same(before, after):
                objects.write(original, _apply_changes(objects.read(original), before, after))
        # `substitute` edits in place, so the outputs need a list around them to be replaceable.
        outputs_and_roots = [self.outputs, self._roots]
        objects.substitute(outputs_and_roots, replacements)
        self._move_to_current_trace()
        outputs, _ = outputs_and_roots
        return outputs

    def _move_to_current_trace(self) -> None:
        """Rebinds NNX objects to the current trace, the only one in which NNX lets them change."""
        for state in self._trace_states:
            state.__init__()


def _apply_changes(
    original: objects.Contents, before: objects.Contents, after: objects.Contents
) -> objects.Contents:
    """Returns `original` with the changes that turned its copy from `before` into `after`.

    If the original is {"w": array}, and the call turned its copy {"w": tracer} into
    {"w": tracer, "loss": x}, the result is {"w": array, "loss": x}. Deleted entries are dropped.
    """
    # Entries that the copy never had cannot have been deleted from it.
    contents = {key: value for key, value in original.items() if key not in before}
    for key, value in after.items():
        is_unchanged = key in before and value is before[key]
        contents[key] = original[key] if is_unchanged else value
    return contents


def _save_state(node: Any) -> Callable[[], Any] | None:
    """Returns a function that restores a random generator's or NumPy array's current state."""
    if isinstance(node, np.random.Generator):
        return functools.partial(setattr, node.bit_generator, "state", node.bit_generator.state)
    if node is np.random or isinstance(node, np.random.RandomState):
        return functools.partial(node.set_state, node.get_state(legacy=False))
    if node is random or type(node) is random.Random:
        return functools.partial(node.setstate, node.getstate())
    if type(node) is np.ndarray and node.flags.writeable and node.nbytes <= _MAX_SAVED_BYTES:
        return functools.partial(np.copyto, node, node.copy())
    return None


def _take_snapshot(nodes: list[Any]) -> list[tuple[Any, objects.Contents]]:
    """Returns each mutable object with its current contents, except NNX's trace states."""
    mutable = (node for node in nodes if objects.is_mutable(node) and not _is_trace_state(node))
    return [(node, objects.read(node)) for node in mutable]


def _find_trace_states(nodes: list[Any]) -> list[Any]:
    """Returns the NNX trace states among `nodes` that belong to the current trace."""
    return [node for node in nodes if _is_trace_state(node) and node.is_valid()]


def _is_trace_state(node: Any) -> bool:
    tracers = sys.modules.get("flax.nnx.tracers")
    return tracers is not None and isinstance(node, tracers.TraceState)
