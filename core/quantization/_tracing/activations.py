"""Quantizers and clipping thresholds for the activations that multiply a jaxpr's weights.

A "site" is the named place where a weight's input is quantized, such as "dense/input". "Clips" are
clipping thresholds.

Terms:

    policy   the user's rules, which assign quantizers to weights and activations by path
    view     a rearranged or sliced parameter, as indices into its flattened elements: `start`, plus
             static `offsets` for each axis, plus picks
    layout   the arrangement of a parameter as a stack of matrices; `Layout.matrices` is their shape
             ``[..., in, out]``
    use      one place where a jaxpr reads a weight; `Use.axes` is set only for a matmul or
             convolution, and names its stack, input and output axes
    stored   a quantized weight with its metadata, as a `Stored`
    notes    the pytree in which the callback `watch` accumulates what it sees at each use of a
             weight
    shared   the site name that the weights of one layer have in common; each also has a unique one
    layered  stacked layers in one parameter, of which each matmul uses some
"""

import collections
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ..audit import site_of
from ..granularity import CHANNEL
from ..policy import Policy, matches_path
from ..quantizer import ACTIVATION_LIMIT, Params, Quantizer
from .layouts import Layout, elements
from .products import Use
from .stored import Stored
from .weights import is_layered

Clips = dict[str, Any]


class Site(NamedTuple):
    """Where the inputs of a weight are quantized."""

    name: str
    quantizer: Quantizer | None
    shared: str  # the site name under which it may share clips with others


def find_sites(
    policy: Policy,
    sites: Callable[[str], str],
    names: Collection[str],
    stored: Mapping[str, Stored],
    clips: Clips,
) -> dict[str, Site]:
    """Returns the activation site of each weight in `names`.

    Weights that would share a site name get separate names. Raises if an activation rule matches no
    site, or contradicts the quantizer that a weight was deployed with.
    """
    # `sites` maps a weight's name to its site's. The default, `site_of`, gives the weights of one
    # layer the same name, so each also has a unique one. A custom mapping is used as it is.
    shared = {name: sites(name) for name in names}
    unique = {name: own_site(name) for name in names} if sites is site_of else shared
    for pattern, quantizer in policy.activations:
        known = [*dict.fromkeys((*shared.values(), *unique.values()))]
        if quantizer is not None and not any(matches_path(pattern, site) for site in known):
            raise ValueError(
                f"`policy` has a rule for activations {pattern!r} that matches no site; sites are "
                f"{', '.join(known[:20]) or 'created only for quantized weights'}. A site names "
                "the input of a quantized layer. Correct the pattern or remove the rule."
            )
    num_weights_by_site, by_weight = collections.Counter(shared.values()), {}
    for name in names:
        site_name = unique[name] if num_weights_by_site[shared[name]] > 1 else shared[name]
        site = Site(site_name, find_quantizer(policy, sites, name), shared[name])
        # `stored` has the weights that are already quantized, which remember their input quantizer.
        by_weight[name] = _as_deployed(site, stored[name], clips, name) if name in stored else site
    return by_weight


def find_quantizer(policy: Policy, sites: Callable[[str], str], name: str) -> Quantizer | None:
    """Returns a weight's input quantizer: the first rule matching its shared or own site name."""
    names = (sites(name), own_site(name)) if sites is site_of else (sites(name),)
    for pattern, quantizer in policy.activations:
        if any(matches_path(pattern, site) for site in names):
            return quantizer
    return None


def clips_of(site: Site, clips: Clips, layout: Any, use: Use) -> Params:
    """Returns the input clipping thresholds for one matmul; of stacked layers, that layer's.

    Args:
        site: the name and the quantizer of the weight's input.
        clips: the thresholds of all sites, by site name.
        layout: the weight's `Layout`, which arranges it as a stack of matrices.
        use: the matmul: its input, and the part of the weight that it reads.
    """
    if site.quantizer is None:
        return {}
    expected = _shapes(site, use)
    # Without thresholds of its own, a weight uses those that its layer's weights share.
    given = clips.get(site.name) or clips.get(site.shared, {})
    # Every expected threshold must be there; further ones are ignored.
    if given.keys() != expected.keys() and not given.keys() > expected.keys():
        raise ValueError(
            f"`clips` must contain the clipping thresholds {', '.join(expected)} for the "
            f"activation site {site.name}, got {', '.join(given) or 'nothing'}. Pass the `clips` "
            "that `init` returned."
        )
    # A threshold with an extra leading axis has one entry for each stacked layer.
    return {
        name: jnp.asarray(given[name])[_layer(layout, use)]
        if jnp.ndim(given[name]) > like.ndim
        else given[name]
        for name, like in expected.items()
    }


def calibrate(
    run: Callable[..., tuple[Any, Any]],
    sites: Mapping[str, Site],
    layouts: Mapping[str, Any],
    uses: Mapping[str, Sequence[Use]],
) -> Clips:
    """Calibrates each site's clipping thresholds on a batch; stacked layers get one set each.

    `run` is `Program.run` on that batch; the mappings are by weight name. Non-finite inputs raise a
    ValueError, but count as zeros under `jax.jit`.
    """
    num_weights_by_site = collections.Counter(site.name for site in sites.values())
    initial, leading_shapes = {}, {}
    for name, site in sites.items():
        # The weight's first matmul; other uses, such as lookups, have no `axes`.
        use = next((use for use in uses.get(name, ()) if use.axes), None)
        if use is None or site.quantizer is None or not (shapes := _shapes(site, use)):
            continue
        # Stacked layers get separate thresholds, unless other weights share the site.
        is_by_layer = num_weights_by_site[site.name] == 1 and is_layered(layouts[name], uses[name])
        num_matrices = np.prod(layouts[name].matrices[:-2])
        leading_shapes[name] = (num_matrices,) if is_by_layer else ()  # of the thresholds
        zeros = {
            key: jnp.zeros(leading_shapes[name] + x.shape, x.dtype) for key, x in shapes.items()
        }
        # What the run carries for each site: its thresholds so far, and whether all was finite.
        initial[site.name] = zeros, jnp.array(True)

    def watch(use: Use, notes: dict[str, Any]) -> dict[str, Any]:
        """Widens a site's thresholds to cover one matmul's inputs, and tracks their finiteness."""
        site = sites[use.name]
        if use.axes is None or site.quantizer is None or not use.x.size:
            return notes
        # `use.x` is the matmul's input. `layer_index` selects this layer's thresholds, or all of
        # them.
        (before, is_finite), finite = notes[site.name], jnp.isfinite(use.x)
        layer_index = _layer(layouts[use.name], use) if leading_shapes[use.name] else ...
        needed = site.quantizer.measure(jnp.where(finite, use.x, 0))
        wider = {
            key: x.at[layer_index].set(_wider(x[layer_index], needed[key]))
            for key, x in before.items()
        }
        return notes | {site.name: (wider, is_finite & finite.all())}

    def merge(before: jax.Array, of_devices: jax.Array) -> jax.Array:
        """Combines the thresholds or finiteness flags from the devices of a `shard_map`."""
        if before.dtype == bool:  # whether all were finite
            return of_devices.all(0)
        return _wider(of_devices.min(0), of_devices.max(0))

    # `run` calls `watch` at each use of these weights, and returns (outputs, final notes).
    notes = (
        run(watched=leading_shapes, watch=watch, notes=initial, merge=merge)[1] if initial else {}
    )
    for site in initial:
        if not isinstance(notes[site][1], Tracer) and not notes[site][1]:
            raise ValueError(
                "`inputs` must produce finite activations for calibration, but those of the site "
                f"{site} are not finite. Check this batch for NaN or infinite values."
            )
    clips = {site: notes[site][0] for site in initial}
    for site in (sites[name].name for name, stack in leading_shapes.items() if stack):
        clips[site] = jax.tree.map(_fill_uncalibrated_layers, clips[site])
    # A range that is still empty would saturate all later inputs, so it gets a default. This comes
    # last, since the zeros of one matmul, such as a first hidden state, must widen nothing.
    for site in sites.values():
        if site.quantizer is not None and site.name in clips:
            clips[site.name] = site.quantizer.widen_empty(clips[site.name], ACTIVATION_LIMIT)
    return clips


def own_site(name: str) -> str:
    """A site name unique to a weight, also for PyTorch's dotted names."""
    return re.sub(r"[./](weight|kernel)(/\.?value)?$", "", name) + "/input"


def _as_deployed(site: Site, stored: Stored, clips: Clips, name: str) -> Site:
    """Returns the site that a weight was deployed with; raises if the policy contradicts it."""
    # The weight was deployed without an input quantizer, so the policy's applies.
    if stored.activation is None:
        if site.quantizer is None and not stored.site and clips.get(site.shared):
            raise ValueError(
                f"`clips` has clipping thresholds for {site.shared}, the input activations of "
                f"{name}, but `policy` has no rule for them. Pass the policy that created `clips`."
            )
        return site
    if site.quantizer not in (None, stored.activation):
        raise ValueError(
            f"{name} was deployed with the activation quantizer {stored.activation}, but `policy` "
            f"specifies {site.quantizer}. Use the original policy, or deploy the float weights "
            "again with the new policy."
        )
    return Site(stored.site, stored.activation, site.shared)


def _shapes(site: Site, use: Use) -> dict[str, Any]:
    """Returns the shapes of a site's clipping thresholds; raises for unsupported granularities."""
    assert site.quantizer is not None
    blocks = site.quantizer.blocks
    # One row stands for all: there may be none.
    x = jax.ShapeDtypeStruct(tuple(max(size, 1) for size in use.x.shape), use.x.dtype)
    # `blocks` says which elements share a scale. These kinds exist only for weights. Scales per
    # channel are supported only if computed on the fly, that is, with no stored thresholds.
    is_for_weights = blocks.kind in ("group", "gate", "filter")
    shapes = {} if is_for_weights else jax.eval_shape(site.quantizer.init, x)
    if is_for_weights or (blocks == CHANNEL and shapes):
        raise ValueError(
            f"the activation quantizer of {site.name} must have one scale per tensor (`TENSOR`) or "
            f"a dynamic scale per input vector, like `max_abs(8, CHANNEL)`, got {site.quantizer}."
        )
    return shapes


def _layer(layout: Layout, use: Use) -> Any:
    """Returns the index of the first stacked matrix that a matmul uses."""
    # The matrix, row and column indices of the elements that it reads; None if they are irregular.
    located = layout.locate(use.view)
    return elements(located[0], ()) if located else 0


def _wider(a: jax.Array, b: jax.Array) -> jax.Array:
    """Returns, elementwise, whichever of two clipping thresholds has the larger magnitude."""
    return jnp.where(jnp.abs(a) > jnp.abs(b), a, b)


def _fill_uncalibrated_layers(clips: jax.Array) -> jax.Array:
    """Gives layers that calibration never reached (threshold 0) the largest other threshold."""
    widest = jnp.take_along_axis(clips, jnp.abs(clips).argmax(0, keepdims=True), axis=0)
    return jnp.where(clips == 0, widest, clips)
