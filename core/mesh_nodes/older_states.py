"""Converts the `across_nodes` states of releases up to 0.10.0, when they are restored.

Their default layout had neither skip counts nor a fingerprint. If any parameter differed between
nodes, it had offsets for all of them, and it kept the optimizer state of frozen parameters. Such a
state is recognized by its missing skip counts:

- The skip counts start at zero, and the fingerprint is taken from the restored parameters.
- The offsets and the unused state of frozen parameters are dropped.
- The nodes' copies of a moving average are averaged, as `resumption` does with every per-node
  array for which the template has a single one.

The state of the wrapped optimizer is converted by `gradient_compression.stored_states`. Any other
mismatch with the template is left for `resumption` to report.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax

from ..gradient_compression import stored_states
from ..jax_tools import global_arrays, paths
from ..jax_tools.paths import Arrays, Path
from ..replicas.node_mark import PER_NODE, is_per_node
from . import reassignment
from .state import FINGERPRINT, OFFSETS, SKIPS, find_roots, is_in_state, plain_name
from .stored_arrays import Shapes, Shardings, StoredArrays
from .weight_trees import Weight, find_weights

# Each read walks the whole checkpoint's metadata, so conversions read their sources in groups.
# These are held on the host, with a copy for each stored node: a group of float32 takes 1 GiB.
_ELEMENTS_PER_READ = 2**28


class Upgrade(NamedTuple):
    """How a checkpoint fills a template. For a state of today, all but `stored` is empty."""

    stored: StoredArrays  # with the converted arrays of the wrapped optimizer
    missing: set[Path]  # the template's arrays that the checkpoint lacks
    unused: set[Path]  # the stored arrays for which the template has no place
    frozen_offsets: dict[Path, Path]  # for a frozen weight of the template, its stored offsets
    fingerprints: dict[Path, list[Weight]]  # the weights of each missing fingerprint


def upgrade(stored: StoredArrays, template: Shapes) -> Upgrade:
    """Compares a checkpoint with the shapes of a template; reads no array yet."""
    stored = _convert_optimizers(stored, template)
    old, new = ({plain_name(path): path for path in each} for each in (stored.shapes, template))
    result = Upgrade(stored, set(), set(), {}, {})
    for root in find_roots(old):
        added = [x for x in new if x[: len(root) + 1] in ((*root, SKIPS), (*root, FINGERPRINT))]
        if not old.keys().isdisjoint(added):
            continue
        result.missing.update(new[name] for name in added)
        unused = _find_frozen_state(root, old, new)
        result.unused.update(old[name] for name in unused)
        if weights := _find_weights(root, stored.shapes):
            frozen = [x for x in weights if x.offset in unused and x.path in new]
            result.frozen_offsets.update({new[x.path]: old[x.offset] for x in frozen})
            if (*root, FINGERPRINT) in new:
                trained = [x for x in weights if x.offset in new and x.path in new]
                fingerprinted = [x._replace(path=new[x.path]) for x in trained]
                result.fingerprints[new[*root, FINGERPRINT]] = fingerprinted
    return result


def take_fingerprints(upgrade: Upgrade, restored: Arrays) -> Arrays:
    """Returns the missing fingerprints, so that training can continue from `mean_model` at once."""

    def take(weights: list[Weight], like: jax.Array) -> jax.Array:
        function = jax.jit(
            lambda x: reassignment.fingerprint(weights, x), out_shardings=like.sharding
        )
        return function({weight.path: restored[weight.path] for weight in weights})

    return {path: take(x, restored[path]) for path, x in upgrade.fingerprints.items() if x}


def _convert_optimizers(stored: StoredArrays, template: Shapes) -> StoredArrays:
    """Returns a view of a checkpoint in which the optimizers' states have today's structure."""
    old = {plain_name(path): path for path in stored.shapes}
    conversions, obsolete = stored_states.find_conversions(old, set(map(plain_name, template)))
    shapes = {path: x for path, x in stored.shapes.items() if plain_name(path) not in obsolete}
    converted, sources = {}, {}
    for name, conversion in conversions.items():
        like = old[conversion.sources[0]]
        path = (*name, PER_NODE) if is_per_node(like) else name
        shapes[path], converted[path] = stored.shapes[like], conversion
        sources[path] = [old[source] for source in conversion.sources]

    def count_elements(path: Path) -> int:
        return sum(math.prod(stored.shapes[source]) for source in sources[path])

    def read(shardings: Shardings) -> dict[Path, Any]:
        arrays = stored.read({path: x for path, x in shardings.items() if path not in converted})
        sizes = {path: count_elements(path) for path in shardings if path in converted}
        for group in _group_by_size(sizes):
            on_host = stored.read({source: None for path in group for source in sources[path]})
            for path in group:
                array = converted[path].compute(*map(on_host.get, sources[path]))
                sharding = shardings[path]
                arrays[path] = array if sharding is None else global_arrays.put(array, sharding)
        return arrays

    return StoredArrays(shapes, read)


def _group_by_size(sizes: dict[Path, int]) -> Iterator[list[Path]]:
    """Yields consecutive groups of at most `_ELEMENTS_PER_READ` elements, or of a single path."""
    group, total = [], 0
    for path, size in sizes.items():
        if group and total + size > _ELEMENTS_PER_READ:
            yield group
            group, total = [], 0
        group.append(path)
        total += size
    if group:
        yield group


def _find_weights(root: Path, shapes: Shapes) -> list[Weight]:
    """Finds the parameters by their plain names; none if the checkpoint has look-alikes or none."""
    of_one_node = {plain_name(x): shape[is_per_node(x) :] for x, shape in shapes.items()}
    try:
        return find_weights(of_one_node, root, lambda path: "params" in path)
    except ValueError:  # The first step then sets the fingerprint.
        return []


def _find_frozen_state(root: Path, old: dict[Path, Path], new: dict[Path, Path]) -> set[Path]:
    """Returns the plain names of the arrays that only the older layout kept, for frozen weights.

    Args:
        root: the path of the `across_nodes` state.
        old: the paths of the checkpoint, by their plain names.
        new: the paths of the template, by their plain names.
    """
    # An array of the state is named after its weight, without the keys that lead to the model.
    weight_names = {x[i:] for x in old if not is_in_state(x) for i in range(len(x))}

    def split(name: Path) -> tuple[Path, Path]:
        """Splits a name into the field of the state, and the name of the weight, if any."""
        start = next((i for i in range(len(root), len(name)) if name[i:] in weight_names), None)
        return (name, ()) if start is None else (name[:start], name[start:])

    in_template = {x: split(x) for x in new if paths.starts_with(x, root) and is_in_state(x)}
    trained = {weight for x, (_, weight) in in_template.items() if is_per_node(new[x])}
    fields = {field for field, _ in in_template.values()}
    only_stored = (x for x in old.keys() - new.keys() if paths.starts_with(x, root))

    def is_of_frozen_weight(name: Path) -> bool:
        field, weight = split(name)
        # Without offsets, a field that the template lacks entirely shows another optimizer.
        is_expected = (*root, OFFSETS) in fields or field in fields
        return is_in_state(name) and bool(weight) and weight not in trained and is_expected

    return set(filter(is_of_frozen_weight, only_stored))
