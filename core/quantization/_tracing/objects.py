"""Reads and changes what Python objects hold, whether or not they are pytrees.

A method may keep its cache in a plain object, and the order of a dictionary may matter to it.
`jax.tree` sees neither, nor can it change a container in place.

A "node" is any Python object, and its "contents" are a dictionary of its direct children, by key,
index or attribute name. Instances of the standard library, of JAX and of other array libraries are
"foreign": their attributes are neither read nor changed.
"""

import collections
import contextlib
import copy
import functools
import sys
import types
from collections.abc import Callable, Mapping
from typing import Any

import jax
from jax.core import Tracer

Contents = dict[Any, Any]  # by key, index or attribute

_ATOMS = frozenset({type(None), bool, int, float, str, bytes})
# Their objects, such as loggers, queues and meshes, are no state of a model.
_FOREIGN_PACKAGES = sys.stdlib_module_names | {"jax", "jaxlib", "numpy", "torch", "tensorflow"}


class Opaque:
    """The base of classes whose instances are never looked into."""


def is_mutable(node: Any) -> bool:
    """Tells whether `write` can change an object."""
    is_container = isinstance(node, dict | list | collections.deque | types.CellType)
    return is_container or _find_slots(type(node)) is not None


def is_pytree(node: Any) -> bool:
    """Tells whether `jax.tree` takes an object apart."""
    return jax.tree_util.is_tree_node(type(node))


def read(node: Any) -> Contents:
    """Returns an object's direct children, by key, index or attribute name."""
    if isinstance(node, dict):
        return dict(node)
    if isinstance(node, list | tuple | collections.deque):
        return dict(enumerate(node))
    if isinstance(node, types.FunctionType):  # a callback writes into what it closes over
        return dict(enumerate(node.__closure__ or ()))
    if isinstance(node, types.MethodType | types.BuiltinMethodType):
        return {"__self__": node.__self__}
    if type(node) is functools.partial:
        return {"func": node.func, "args": node.args, "keywords": node.keywords}
    slots = ("cell_contents",) if isinstance(node, types.CellType) else _find_slots(type(node))
    if slots is not None:
        return _read_attributes(node, slots)
    # The attributes of a foreign object are not read, but it may be a pytree with children.
    if is_pytree(node):
        children, _ = _flatten_one_level(node)
        return dict(enumerate(children))
    return {}


def _read_attributes(node: Any, slots: tuple[str, ...]) -> Contents:
    """Returns the entries of an object's `__dict__` and its `slots`, bypassing its own getters."""
    contents = {}
    for name in ("__dict__", *slots):
        with contextlib.suppress(AttributeError, ValueError):  # a slot or cell may be empty
            value = object.__getattribute__(node, name)
            contents |= value if name == "__dict__" else {name: value}
    return contents


def write(node: Any, contents: Contents) -> None:
    """Makes a mutable object hold exactly these contents, even if its class is frozen."""
    before = read(node)
    if are_same(before, contents):
        return
    if isinstance(node, dict):
        node.clear()
        for key, value in contents.items():
            node[key] = value
    elif isinstance(node, list | collections.deque):
        node.clear()
        node.extend(contents.values())
    else:
        for name in before.keys() - contents.keys():
            object.__delattr__(node, name)
        for name, value in contents.items():
            object.__setattr__(node, name, value)


def are_same(first: Contents, second: Contents) -> bool:
    """Tells whether two contents are the very same objects, in the same order."""
    return [*first] == [*second] and all(first[key] is second[key] for key in first)


def rebuild(node: Any, contents: Contents) -> Any:
    """Returns a new object like `node`, with other contents."""
    if isinstance(node, tuple):
        # Bypasses the constructor, whose signature differs for a named tuple.
        return tuple.__new__(type(node), contents.values())
    if not is_mutable(node):
        _, structure = _flatten_one_level(node)
        return structure.unflatten(contents.values())
    is_container = isinstance(node, dict | list | collections.deque)
    new = copy.copy(node) if is_container else object.__new__(type(node))
    write(new, contents)
    return new


def walk(root: Any) -> list[Any]:
    """Lists an object and everything reachable from it, except numbers and strings."""
    found, to_visit = {}, [root]
    while to_visit:
        node = to_visit.pop()
        if type(node) not in _ATOMS and id(node) not in found:
            found[id(node)] = node
            to_visit += reversed(read(node).values())
    return [*found.values()]


def substitute(root: list[Any], replacements: Mapping[int, Callable[[], Any]]) -> None:
    """Replaces objects reachable from `root` by their id; each replacement is computed lazily.

    Mutable containers are edited in place. Tuples and other immutable pytrees are rebuilt.
    """
    visited: dict[int, tuple[Any, Any]] = {}  # each object, so that its id stays, and its result
    to_edit = [root]

    def replace(node: Any) -> Any:
        """Returns what stands in a node's place; a mutable node stays, and is queued for edits."""
        if type(node) in _ATOMS:
            return node
        if id(node) in visited:
            return visited[id(node)][1]
        result = node
        if id(node) in replacements:
            result = replacements[id(node)]()
        elif is_mutable(node):
            # It keeps its identity, and the loop below replaces its contents.
            to_edit.append(node)
        else:
            before = read(node)
            after = {key: replace(value) for key, value in before.items()}
            if not are_same(before, after) and (isinstance(node, tuple) or is_pytree(node)):
                result = rebuild(node, after)
        visited[id(node)] = node, result
        return result

    while to_edit:
        node = to_edit.pop()
        write(node, {key: replace(value) for key, value in read(node).items()})


def is_made_at_run_time(kind: type) -> bool:
    """Tells whether a class is the user's, although its `__module__` names a standard module.

    A class that is created dynamically gets the module whose code created it: "abc" from a call of
    `ABCMeta`, and "types" from `types.new_class`. Unlike that module's own classes, it is no
    attribute of the module.
    """
    if kind.__module__ not in ("abc", "types"):
        return False
    return getattr(sys.modules[kind.__module__], kind.__name__, None) is not kind


def _flatten_one_level(node: Any) -> tuple[list[Any], Any]:
    """Returns a pytree node's direct children, and the structure that rebuilds it."""
    return jax.tree.flatten(node, lambda child: child is not node)


@functools.lru_cache(maxsize=1024)
def _find_slots(kind: type) -> tuple[str, ...] | None:
    """Returns a class's slot names; None if its instances must not be read or modified."""
    # These classes carry the name of a standard module, but hold the user's state.
    is_users = kind is types.SimpleNamespace or is_made_at_run_time(kind)
    is_foreign = str(kind.__module__).partition(".")[0] in _FOREIGN_PACKAGES and not is_users
    if is_foreign or issubclass(kind, Opaque | type | tuple | types.ModuleType | Tracer):
        return None
    return tuple(
        name
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, types.MemberDescriptorType)
    )
