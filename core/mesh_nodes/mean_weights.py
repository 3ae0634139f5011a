"""Implements `mean_model`, which averages the nodes' parameters for evaluation and export."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from ..jax_tools import paths, trees
from ..jax_tools.paths import Arrays, Path
from ..replicas.jit_arguments import find_shardings
from ..replicas.node_mark import is_per_node
from . import node_means, reassignment, skips
from .node_means import Layout
from .state import FINGERPRINT, Stacked, find_roots
from .weight_trees import Weight, find_weights


def mean_model(params: Any, opt_state: Any) -> Any:
    """Returns the current average of the nodes' parameters, for evaluation and export.

    With local steps or gossip under `across_nodes`, the parameters returned by the training step
    can be several steps out of date. **Each call sends as much as one step of dense training** with
    float32 gradients, or 7.5 rounds of `diloco`. To evaluate often without any traffic, use the
    step's own parameters at the end of a round. With gradient compression alone, all nodes have the
    same parameters, which are returned unchanged.

    You can continue training from the result. The training step recognizes it from sums over up to
    four arrays, with a resolution of 1e-6. If these arrays have moved by less, or only in their
    last bit, the recent updates may be applied twice. An edit that barely changes the sums costs an
    average of those arrays.

    Args:
        params: the parameters returned by the training step, or an NNX or Equinox module.
        opt_state: the state of an `across_nodes` optimizer, or the ``nnx.Optimizer`` that holds it.

    Returns:
        A new pytree with the structure of `params`.

    Example:
        >>> mesh = gossamer.make_mesh((1,), ("data",))
        >>> local = gossamer.local_steps(optax.sgd(0.1), 10)
        >>> opt_state = gossamer.across_nodes(local, mesh).init(jnp.ones(2))
        >>> gossamer.mean_model(jnp.ones(2), opt_state).tolist()
        [1.0, 1.0]
    """
    arrays = paths.arrays({"params": params, "opt_state": opt_state})
    roots = find_roots(arrays)
    if len(roots) != 1:
        raise ValueError(
            "`opt_state` must contain the state of exactly one `across_nodes` optimizer, got "
            f"{len(roots)}. To average replicas trained with `parallelize`, use "
            "`gossamer.average` instead."
        )
    shapes = {path: x.shape[1:] if is_per_node(path) else x.shape for path, x in arrays.items()}
    weights = find_weights(shapes, roots[0])
    skips.warn_on_host(arrays, roots[0])
    if not weights:  # All nodes have the same parameters.
        return paths.replace(params, {})
    needed = [path for weight in weights for path in (weight.path, weight.offset)]
    needed.append((*roots[0], FINGERPRINT))
    layouts = _find_layouts({x.offset: arrays[x.offset] for x in weights}, opt_state)
    means = _add_means(roots[0], tuple(weights), layouts, {path: arrays[path] for path in needed})
    return paths.replace(params, {path[1:]: mean for path, mean in means.items()})


def _find_layouts(offsets: Arrays, opt_state: Any) -> tuple[Layout | None, ...]:
    """Returns the layout of each array of offsets, also if `mean_model` is traced."""
    shardings = find_shardings(offsets)
    axis_name = next((x.spec[0] for x in trees.find(opt_state, Stacked)), None)
    return tuple(
        node_means.find_layout(array, shardings.get(path), axis_name)
        for path, array in offsets.items()
    )


@functools.partial(jax.jit, static_argnames=("root", "weights", "layouts"))
def _add_means(
    root: Path, weights: tuple[Weight, ...], layouts: tuple[Layout | None, ...], arrays: Arrays
) -> Arrays:
    layout_of = {weight.name: layout for weight, layout in zip(weights, layouts, strict=True)}

    def average(offsets: Arrays) -> Arrays:
        return {name: node_means.average(x, layout_of[name]) for name, x in offsets.items()}

    is_mean_already = reassignment.is_mean(root, list(weights), arrays, average)
    offsets = average({weight.name: arrays[weight.offset] for weight in weights})
    means = {}
    for name, path, _ in weights:
        mean = (arrays[path] + offsets[name]).astype(arrays[path].dtype)
        means[path] = jnp.where(is_mean_already, arrays[path], mean)
    return means
