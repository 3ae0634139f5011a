"""The sharding annotations of flax and haliax, read and changed without importing them.

flax keeps an annotated array in a box, which is a pytree of that one array: linen in a
``Partitioned``, nnx in a ``Variable``. The annotation has a name for each dimension: that of a mesh
axis, a logical name that rules turn into one, several of these, or None. ``jax.tree.map`` copies
boxes, so state of another shape than its weight needs its annotation corrected. A ``NamedArray`` of
haliax is such a box too, in which every dimension has a logical name.
"""

import sys
from collections.abc import Callable
from typing import Any

import jax

Names = tuple[str | tuple[str, ...] | None, ...]

# The keys under which a variable of nnx may have its annotation. The last two are those of earlier
# versions of flax, which lets them override the first when it makes an optimizer's state.
_KEYS = ("out_sharding", "sharding_names", "sharding")
_OPTIMIZER_KEY = "optimizer_sharding"  # for such state alone; it overrides "out_sharding" too


def is_variable(node: Any) -> bool:
    """Returns whether a node is an ``nnx.Variable``, which a program may change in place."""
    nnx = sys.modules.get("flax.nnx")  # a program that has not imported it has no variables
    return nnx is not None and isinstance(node, nnx.Variable)


def is_named_array(node: Any) -> bool:
    """Returns whether a node is a ``NamedArray`` of haliax, as Levanter's weights are."""
    haliax = sys.modules.get("haliax")
    return haliax is not None and isinstance(node, haliax.NamedArray)


def is_box(node: Any) -> bool:
    """Returns whether a node is a box of linen, nnx or haliax."""
    meta = sys.modules.get("flax.core.meta")
    is_of_linen = meta is not None and isinstance(node, meta.Partitioned)
    return is_of_linen or is_variable(node) or is_named_array(node)


def names_of(node: Any) -> Names:
    """Returns the annotation of a box; empty if it has none, or is no box."""
    if not is_box(node):
        return ()
    if is_named_array(node):
        return node.axis_names
    if not is_variable(node):  # linen's `Partitioned`
        return tuple(node.names or ())
    metadata = node.get_metadata()
    return _as_names(next((metadata[key] for key in _KEYS if metadata.get(key)), ()))


def _as_names(annotation: Any) -> Names:
    return tuple(getattr(annotation, "spec", annotation))  # nnx also takes a whole sharding


def rename(box: Any, change: Callable[[Names], Names]) -> Any:
    """Returns a copy of a box in which each annotation is changed. Its array stays where it is."""
    if is_named_array(box):
        return type(box)(box.array, change(box.axis_names))
    if not is_variable(box):  # linen's `Partitioned`
        return box.replace(names=change(names_of(box)))

    def changed(annotation: Any) -> Any:
        """Applies `change` to one annotation, and keeps its type."""
        names = change(_as_names(annotation))
        if isinstance(annotation, jax.NamedSharding):  # which may be all that tells nnx of the mesh
            return annotation.update(spec=jax.P(*names))
        # Some programs apply their logical rules to a tuple, but not to a partition spec.
        return jax.P(*names) if isinstance(annotation, jax.P) else names

    metadata = box.get_metadata()
    # An NNX variable may have annotations under several keys, depending on the version of flax.
    given = {key: metadata[key] for key in (*_KEYS, _OPTIMIZER_KEY) if metadata.get(key)}
    given.setdefault("out_sharding", names_of(box))
    return with_metadata(box, {key: changed(annotation) for key, annotation in given.items()})


def with_metadata(variable: Any, changes: dict[str, Any]) -> Any:
    """Returns a copy of a variable of nnx with other metadata, around the same array."""
    # `set_metadata` would refuse some keys, and rename those of earlier versions.
    return variable.from_metadata(variable.get_raw_value(), variable.get_metadata() | changes)


def unshard_single_elements(tree: Any) -> Any:
    """Replaces the sharding annotation of each dimension of size 1 with None.

    State such as a per-column scale [1, out] inherits the annotation of its weight [in, out], but
    a dimension of size 1 cannot be split among devices.
    """

    def correct(node: Any) -> Any:
        """Returns a node whose annotation shards no dimension of size 1."""
        arrays = jax.tree.leaves(node)
        # haliax needs a name for every dimension, so a `NamedArray` keeps its names.
        if not arrays or not _is_annotated(node) or is_named_array(node):
            return node

        def unshard(names: Names) -> Names:
            lengths = zip(names, arrays[0].shape, strict=False)
            return tuple(None if length == 1 else name for name, length in lengths)

        return rename(node, unshard)

    return jax.tree.map(correct, tree, is_leaf=is_box)


def _is_annotated(node: Any) -> bool:
    return bool(names_of(node) or (is_variable(node) and node.get_metadata().get(_OPTIMIZER_KEY)))


def known_spec(node: Any, axis_names: tuple[str, ...]) -> jax.P:
    """Returns the partition spec of an array or box over `axis_names`, as known while tracing.

    On explicit axes it comes from the array's type; otherwise from its annotation, ignoring logical
    names.
    """
    (array,) = jax.tree.leaves(node)
    names = tuple(jax.typeof(array).sharding.spec)
    return restrict(names if any(names) else names_of(node), axis_names)


def apply_rules(names: Names) -> Names:
    """Maps logical axis names to mesh axes by Flax's active rules; other names are unchanged.

    As in Flax, earlier rules go first, and a mesh axis shards at most one dimension. With the rules
    embed -> fsdp and mlp -> fsdp, ``("mlp", "embed")`` becomes ``(None, ("fsdp",))``.
    """
    spmd = sys.modules.get("flax.core.spmd")
    rules = spmd.get_logical_axis_rules() if spmd else ()
    logical_names = {name for name, _ in rules or ()}
    # A logical name stays unsharded (None) unless a rule below gives it mesh axes.
    entries = [None if name in logical_names else name for name in names]
    is_unresolved = [name in logical_names for name in names]
    for rule_name, rule_axes in rules or ():
        for dimension, name in enumerate(names):
            if name != rule_name or not is_unresolved[dimension]:
                continue
            used_axes = {axis for entry in entries for axis in as_axes(entry)}
            if used_axes.isdisjoint(as_axes(rule_axes)):
                entries[dimension] = as_axes(rule_axes) or None
                is_unresolved[dimension] = False
    return tuple(entries)


def restrict(names: Names | jax.P, axis_names: tuple[str, ...]) -> jax.P:
    """Returns a partition spec that keeps only the mesh axes in `axis_names`.

    ``(("data", "fsdp"), "tensor")`` restricted to ``("fsdp",)`` is ``P("fsdp", None)``.
    """
    entries = []
    for name in names:
        kept_axes = tuple(axis for axis in as_axes(name) if axis in axis_names)
        entries.append(kept_axes or None)
    return jax.P(*entries)


def without(names: Names, axis_name: str) -> Names:
    """Returns an annotation without one axis. Its other names stay, logical ones too."""

    def leave_out(name: Any) -> Any:
        if isinstance(name, tuple) and axis_name in name:
            return tuple(axis for axis in name if axis != axis_name) or None
        return None if name == axis_name else name

    return tuple(map(leave_out, names))


def as_axes(name: str | tuple[str, ...] | None) -> tuple[str, ...]:
    """Returns the axes that one entry of an annotation or of a ``jax.P`` names."""
    if name is None:
        return ()
    return (name,) if isinstance(name, str) else tuple(name)
