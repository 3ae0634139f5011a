"""Defines the state of an `across_nodes` optimizer, and how its arrays are sharded.

The state contains the state of the wrapped optimizer. Arrays that are identical on all nodes, such
as shared moments and step counts, keep their shape. Arrays that differ between nodes, such as
error-feedback residuals, get a leading axis that is sharded across the nodes, and are nested under
the dictionary key `node_mark.PER_NODE`.

Terms:

    node        one data-parallel replica: the devices at one index of the inter-node mesh axis,
                `axis_name`. A variable called `node` is instead a pytree node, such as an array or
                a box
    inner axes  the other mesh axes, which shard arrays within a replica
    box         a wrapper of one array with sharding annotations: Linen's ``Partitioned``, NNX's
                ``Variable`` or haliax's ``NamedArray``
    mark        the key `PER_NODE`
    path        the tuple of keys that leads to an array in a pytree
"""

import dataclasses
import functools
import sys
from collections.abc import Iterable
from typing import Any, NamedTuple

import jax
from jax.core import Tracer

from ..jax_tools import annotations
from ..jax_tools.paths import Path, as_path
from ..learners.leading_axis import copy_to_learners
from ..replicas.node_mark import PER_NODE, without_mark
from .mapping import Nodes

OPTIMIZER, STEPS, OFFSETS = "node_optimizer", "node_steps", "node_offsets"  # fields of `State`
SKIPS, FINGERPRINT = "node_skips", "node_fingerprint"


@dataclasses.dataclass(frozen=True)
class Placement:
    """A weight's partition spec within its node when the state was created; None if unknown.

    A traced function cannot see this on automatic axes. It changes no result, so it is no part of a
    tree's structure: a state matches the one that ``jax.eval_shape`` gives.
    """

    spec: jax.P | None = dataclasses.field(compare=False)


@functools.partial(
    jax.tree_util.register_dataclass,
    data_fields=["value"],
    meta_fields=["spec", "placement", "linen_box"],
)
@dataclasses.dataclass(frozen=True)
class Stacked:
    """An array with a leading node axis; its methods implement Linen's sharding interface."""

    value: Any  # [nodes, ...]; for nnx and haliax in an annotated box
    spec: jax.P  # the axis of nodes, then the annotation of its weight
    placement: Placement
    linen_box: Any = None  # the structure of its weight's box, if any

    def __post_init__(self) -> None:
        if annotations.is_named_array(self.value):
            object.__setattr__(self, "value", _fit_names(self.value, self.spec))

    def get_partition_spec(self) -> jax.P:
        """Answers ``nn.get_partition_spec``."""
        return self.spec

    def get_sharding(self, mesh: jax.sharding.Mesh) -> jax.NamedSharding:
        """Answers ``nn.get_sharding``."""
        return jax.NamedSharding(mesh, self.spec)

    def unbox(self) -> Any:
        """Answers ``nn.unbox``."""
        return self.value


@jax.tree_util.register_pytree_with_keys_class
class _Marked(dict[str, Any]):
    """The dictionary ``{PER_NODE: array}``, which restores the node axis in a tree of specs.

    linen's ``logical_to_mesh`` drops every name for which the training script has no rule, as it
    has none for the axis of nodes. Each step would then gather the residuals of all nodes. So that
    name is put back when linen builds its tree of specs.
    """

    axis_name: str

    def tree_flatten_with_keys(self) -> tuple[list[tuple[Any, Any]], str]:
        return [(jax.tree_util.DictKey(PER_NODE), self[PER_NODE])], self.axis_name

    @classmethod
    def tree_unflatten(cls, axis_name: str, children: Iterable[Any]) -> "_Marked":
        """Rebuilds the dictionary; if its child is a partition spec, restores the node axis."""
        (child,) = children
        # A spec whose first entry was dropped gets the node axis back, unless it uses it elsewhere.
        has_free_first_dimension = isinstance(child, jax.P) and child[:1] == (None,)
        if has_free_first_dimension and not any(annotations.restrict(child, (axis_name,))):
            child = jax.P(axis_name, *child[1:])
        marked = cls({PER_NODE: child})
        marked.axis_name = axis_name
        return marked


class State(NamedTuple):
    """State of `across_nodes`. Other attributes are forwarded to the wrapped optimizer's state."""

    node_optimizer: Any  # the state of the optimizer
    node_steps: jax.Array  # [] int32: number of updates so far
    node_offsets: Any  # of each node's weights from the global ones; None for those that are equal
    node_skips: Any  # [nodes, 3] int32, see `skips`
    node_fingerprint: jax.Array | None  # of the global weights, see `reassignment`

    def __getattr__(self, name: str) -> Any:
        # Training scripts read such fields as `gradient_step` of `optax.MultiSteps`.
        if name.startswith("_"):
            raise AttributeError(name)
        return _unmark(getattr(self.node_optimizer, name))


def plain_name(path: Path) -> Path:
    """Strips `PER_NODE` and "value" keys, so shared and per-node arrays have equal paths.

    "value" is the field by which a wrapper holds its array. Both ("mu", "bias", "value") and
    ("mu", "bias", "per_node", "value") become ("mu", "bias").
    """
    before_mark = without_mark(path)
    after_mark = path[len(before_mark) + 1 :]
    # Other keys after the mark stay: that of a haliax array precedes it in checkpoints of 0.6.0.
    path = *before_mark, *(key for key in after_mark if key != "value")
    while path[-1:] == ("value",):
        path = path[:-1]
    return path


def is_in_state(path: Path) -> bool:
    """Returns whether an array belongs to a `State`."""
    return any(field in path for field in State._fields)


def find_roots(arrays: Iterable[Path]) -> list[Path]:
    """Returns the paths of the `State`s in a flattened tree."""
    return [path[:-1] for path in arrays if path[-1:] == (STEPS,)]


def went_apart(what: str) -> str:
    """Returns the error message for a step that makes shared state differ between nodes."""
    return (
        f"{what} must stay the same on all nodes, but the step makes it depend on a per-node "
        "value, for example by skipping the update when a node's loss is not finite. Apply the "
        "update unconditionally; the optimizer already skips a node's non-finite gradient."
    )


def actual_spec(node: Any, axis_names: tuple[str, ...]) -> jax.P:
    """Returns the partition spec of an array or box over `axis_names`; if traced, as is known."""
    (array,) = jax.tree.leaves(node)
    sharding = None if isinstance(array, Tracer) else getattr(array, "sharding", None)
    if isinstance(sharding, jax.NamedSharding):
        return annotations.restrict(sharding.spec, axis_names)
    return annotations.known_spec(node, axis_names)


def find_placement(node: Any, inner_axes: tuple[str, ...]) -> Placement:
    """Returns how an array or box is sharded within a node; unknown for a tracer without spec."""
    (array,) = jax.tree.leaves(node)
    actual = actual_spec(node, inner_axes)
    return Placement(None if isinstance(array, Tracer) and not any(actual) else actual)


def find_placements(params: Any, inner_axes: tuple[str, ...]) -> dict[Path, Placement]:
    """Returns how each weight is sharded within a node, by its path."""
    return {
        as_path(keys): find_placement(node, inner_axes)
        for keys, node in jax.tree.leaves_with_path(params, is_leaf=annotations.is_box)
        if len(jax.tree.leaves(node)) == 1
    }


def stack(node: Any, nodes: Nodes) -> dict[str, Stacked]:
    """Turns an array or box `node` into per-replica state, ``{PER_NODE: Stacked(copies, ...)}``.

    An array [8, 16] with the spec ``P("fsdp", None)`` becomes [replicas, 8, 16] with the spec
    ``P(axis_name, "fsdp", None)``, so each replica holds only its own copy. The annotations get the
    new axis too, since Flax and haliax derive the state's shardings from them.
    """
    _register_with_flax()
    (array,) = jax.tree.leaves(node)
    axis_name, inner_axes = nodes.axis_name, nodes.inner_axes
    inner_spec = actual_spec(node, inner_axes)
    copies = copy_to_learners(array, nodes.number, nodes.mesh, axis_name, inner_spec)
    placement = find_placement(node, inner_axes)

    # Annotations are part of the tree's structure, which must be the same if `init` is traced.
    inner_names = annotations.names_of(node) or annotations.known_spec(node, inner_axes)
    spec = jax.P(axis_name, *inner_names)  # of [nodes, ...]
    # A box of NNX or haliax stays, with the copies in place of its array.
    if annotations.is_variable(node):
        variable = jax.tree.map(lambda _: copies, node)
        variable = _annotate(variable, axis_name, tuple(inner_names))
        return {PER_NODE: Stacked(variable, spec, placement)}
    if annotations.is_named_array(node):
        named_array = jax.tree.map(lambda _: copies, node)
        return {PER_NODE: Stacked(named_array, spec, placement)}
    # For Linen, `Stacked` itself acts as the box, and remembers the original one. `_Marked` is a
    # ``{PER_NODE: ...}`` that keeps Linen's logical axis rules from dropping `axis_name`.
    linen_box = jax.tree.structure(node) if annotations.is_box(node) else None
    return _Marked.tree_unflatten(axis_name, [Stacked(copies, spec, placement, linen_box)])


def _annotate(variable: Any, axis_name: str, inside: annotations.Names) -> Any:
    """Prepends the node axis to each sharding annotation of an NNX variable.

    With the axis "data", ``("embed", None)`` becomes ``(("data",), "embed", None)``. `inside` is
    the annotation within a node, for a variable that has none.
    """

    def prepend_nodes(names: annotations.Names) -> annotations.Names:
        # ZeRO shards optimizer state over the node axis, but here each node holds a full array.
        names = annotations.without(names or inside, axis_name)
        # Flax's logical axis rules drop a string that has no rule, but keep a tuple of mesh axes.
        return (axis_name,), *names

    variable = annotations.rename(variable, prepend_nodes)
    has_mesh = not jax.sharding.get_abstract_mesh().empty or variable.get_metadata().get("mesh")
    if not has_mesh:
        # NNX would apply the annotation to the array, which is sharded already, and fail for lack
        # of a mesh. Storing one in the metadata would keep the state from being pickled.
        return annotations.with_metadata(variable, {"eager_sharding": False})
    return variable


def _fit_names(named: Any, spec: jax.P) -> Any:
    """Adds or drops the node axis's name in a haliax ``NamedArray``, to match the array's rank.

    The state has the node axis, but a step sees one node's array. haliax shards, saves and restores
    an array by its names, and needs one for each dimension.
    """
    num_dimensions = getattr(named.array, "ndim", None)  # a tree of flags or specs keeps its names
    # The names by rank: with the node axis, which is first in `spec`, or without it.
    fitting = {len(spec): tuple(spec), len(spec) - 1: tuple(spec[1:])}
    if num_dimensions not in fitting:
        return named
    return annotations.rename(named, lambda _: fitting[num_dimensions])


def _unmark(tree: Any) -> Any:
    """Returns a subtree of the state with the structure that the wrapped optimizer gave it.

    ``{"bias": {PER_NODE: Stacked(array, ...)}}`` becomes ``{"bias": array}``. The array keeps its
    node axis, and gets its Linen box back if it had one.

    A subtree without per-node arrays is returned itself, not rebuilt, so that an assignment such as
    ``state.hyperparams["learning_rate"] = x`` changes the state.
    """

    def is_marked(node: Any) -> bool:
        return isinstance(node, dict) and PER_NODE in node

    def is_shared(node: Any) -> bool:
        return not any(map(is_marked, jax.tree.leaves(node, is_leaf=is_marked)))

    def unmark(node: Any) -> Any:
        """Returns a per-node entry as its array or box, and any other subtree unchanged."""
        stacked = node[PER_NODE] if is_marked(node) else node
        if not isinstance(stacked, Stacked):
            return stacked
        if stacked.linen_box is None:
            return stacked.value
        return stacked.linen_box.unflatten([stacked.value])

    return jax.tree.map(unmark, tree, is_leaf=lambda node: is_marked(node) or is_shared(node))


def _register_with_flax() -> None:
    """Registers `Stacked` with Linen's sharding and serialization, if Flax is imported."""
    # `issubclass` is true once this function has run, so nothing is registered twice.
    meta, serialization = (sys.modules.get(f"flax.{x}") for x in ("core.meta", "serialization"))
    if meta is None or serialization is None or issubclass(Stacked, meta.AxisMetadata):
        return
    meta.AxisMetadata.register(Stacked)
    serialization.register_serialization_state(
        Stacked,
        lambda stacked: {"value": stacked.value},
        lambda stacked, stored: dataclasses.replace(stacked, value=stored["value"]),
    )
    serialization.register_serialization_state(
        _Marked,
        lambda marked: serialization.to_state_dict(dict(marked)),
        lambda marked, stored: _Marked.tree_unflatten(
            marked.axis_name, serialization.from_state_dict(dict(marked), stored).values()
        ),
    )
