"""Quantizers and clipping thresholds for the activations that multiply a jaxpr's weights.

A layered weight stacks several layers in one parameter, of which each matmul uses some. The weights
of one layer have a shared site name, and each also has a unique one.
"""

import collections
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ..granularity import CHANNEL
from ..policy import Policy, matches_path, site_of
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
    """Returns where, and with which quantizer, the input of each weight in `names` is quantized.

    The weight "dense/kernel" has the site "dense/input". If two weights of one layer would share
    that name, each gets its own: "lstm/w_ih/input" and "lstm/w_hh/input" instead of "lstm/input".
    Raises if an activation rule matches no site, or contradicts a deployed weight's quantizer.

    Args:
        policy: the rules that assign quantizers to sites.
        sites: maps a weight's path to its site's name. Only the default, `site_of`, has its shared
            names made unique.
        names: the paths of the quantized weights.
        stored: the weights that are quantized already, and remember their input quantizer.
        clips: the clipping thresholds by site name, which are only checked.
    """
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

    num_weights_by_site = collections.Counter(shared.values())
    site_by_weight = {}
    for name in names:
        is_name_shared = num_weights_by_site[shared[name]] > 1
        site_name = unique[name] if is_name_shared else shared[name]
        site = Site(site_name, find_quantizer(policy, sites, name), shared[name])
        if name in stored:
            site = _as_deployed(site, stored[name], clips, name)
        site_by_weight[name] = site
    return site_by_weight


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
    thresholds = {}
    for name, expected_type in expected.items():
        threshold = given[name]
        has_layer_axis = jnp.ndim(threshold) > expected_type.ndim
        if has_layer_axis:
            threshold = jnp.asarray(threshold)[_layer(layout, use)]
        thresholds[name] = threshold
    return thresholds


def calibrate(
    run: Callable[..., tuple[Any, Any]],
    sites: Mapping[str, Site],
    layouts: Mapping[str, Any],
    uses: Mapping[str, Sequence[Use]],
) -> Clips:
    """Returns clipping thresholds, by site name, that cover the activations of one batch.

    The thresholds start at zero, and each matmul widens those of its site. Non-finite inputs raise
    a ValueError, but count as zeros under `jax.jit`.

    Args:
        run: evaluates the model on the batch, as `Program.run` does. It calls `watch` at each use
            of the `watched` weights, and returns the model's outputs and the final `notes`.
        sites: the name and the quantizer of each weight's input, by weight name.
        layouts: each weight's arrangement as a stack of matrices.
        uses: the matmuls and lookups of each weight.
    """
    initial_notes, layer_shapes = _start_calibration(sites, layouts, uses)

    def watch(use: Use, notes: dict[str, Any]) -> dict[str, Any]:
        """Widens a site's thresholds to cover one matmul's inputs, and tracks their finiteness."""
        site, inputs = sites[use.name], use.x
        if use.axes is None or site.quantizer is None or not inputs.size:
            return notes
        thresholds, was_finite = notes[site.name]
        is_finite = jnp.isfinite(inputs)
        # Stacked layers have a threshold each. Otherwise `...` selects the whole array.
        layer = _layer(layouts[use.name], use) if layer_shapes[use.name] else ...
        needed = site.quantizer.measure(jnp.where(is_finite, inputs, 0))
        widened = {
            key: threshold.at[layer].set(_wider(threshold[layer], needed[key]))
            for key, threshold in thresholds.items()
        }
        return notes | {site.name: (widened, was_finite & is_finite.all())}

    def merge(before: jax.Array, of_devices: jax.Array) -> jax.Array:
        """Combines the thresholds or finiteness flags from the devices of a `shard_map`."""
        if before.dtype == bool:  # whether all were finite
            return of_devices.all(0)
        return _wider(of_devices.min(0), of_devices.max(0))

    if not initial_notes:
        return {}
    _, notes = run(watched=layer_shapes, watch=watch, notes=initial_notes, merge=merge)

    clips = {}
    for site_name in initial_notes:
        clips[site_name], is_finite = notes[site_name]
        if not isinstance(is_finite, Tracer) and not is_finite:
            raise ValueError(
                "`inputs` must produce finite activations for calibration, but those of the site "
                f"{site_name} are not finite. Check this batch for NaN or infinite values."
            )
    for name, layer_shape in layer_shapes.items():
        if layer_shape:
            site_name = sites[name].name
            clips[site_name] = jax.tree.map(_fill_uncalibrated_layers, clips[site_name])
    # A range that is still empty would saturate all later inputs, so it gets a default. This comes
    # last, since the zeros of one matmul, such as a first hidden state, must widen nothing.
    for site in sites.values():
        if site.quantizer is not None and site.name in clips:
            clips[site.name] = site.quantizer.widen_empty(clips[site.name], ACTIVATION_LIMIT)
    return clips


def _start_calibration(
    sites: Mapping[str, Site], layouts: Mapping[str, Any], uses: Mapping[str, Sequence[Use]]
) -> tuple[dict[str, Any], dict[str, tuple[Any, ...]]]:
    """Makes the initial state of calibration, for the weights whose inputs have thresholds.

    Returns:
        By site name, thresholds of zero and a true flag that all inputs so far were finite. And by
        weight name, the leading shape of the thresholds: (12,) for a weight that stacks 12 layers,
        each with thresholds of its own, and () for a plain matrix.
    """
    num_weights_by_site = collections.Counter(site.name for site in sites.values())
    notes, layer_shapes = {}, {}
    for name, site in sites.items():
        first_matmul = next((use for use in uses.get(name, ()) if use.axes), None)
        if first_matmul is None or site.quantizer is None:
            continue
        threshold_types = _shapes(site, first_matmul)
        if not threshold_types:  # the quantizer computes its scales on the fly
            continue
        # Weights that share a site may stack different layers, so they get a single threshold.
        is_by_layer = num_weights_by_site[site.name] == 1 and is_layered(layouts[name], uses[name])
        num_matrices = np.prod(layouts[name].matrices[:-2])
        layer_shapes[name] = (num_matrices,) if is_by_layer else ()
        zeros = {
            key: jnp.zeros(layer_shapes[name] + threshold.shape, threshold.dtype)
            for key, threshold in threshold_types.items()
        }
        notes[site.name] = zeros, jnp.array(True)
    return notes, layer_shapes


def own_site(name: str) -> str:
    """Returns a site name that no other weight has, also for PyTorch's dotted names.

    "fc.weight" gives "fc/input", and "lstm/w_ih" gives "lstm/w_ih/input".
    """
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
    # The batch may be empty, which a quantizer's `init` cannot reduce over.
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
    """Returns which layer of a stacked weight a matmul uses: 3 for ``x @ weight[3]``.

    The index is traced within a scan. It is that of the first matrix if the matmul uses several,
    and 0 if the elements that it reads cannot be located.
    """
    located = layout.locate(use.view)
    if not located:
        return 0
    matrix_indices, _, _ = located
    return elements(matrix_indices, axes=())


def _wider(a: jax.Array, b: jax.Array) -> jax.Array:
    """Returns, elementwise, whichever of two clipping thresholds has the larger magnitude."""
    return jnp.where(jnp.abs(a) > jnp.abs(b), a, b)


def _fill_uncalibrated_layers(clips: jax.Array) -> jax.Array:
    """Gives layers that calibration never reached (threshold 0) the largest other threshold."""
    widest = jnp.take_along_axis(clips, jnp.abs(clips).argmax(0, keepdims=True), axis=0)
    return jnp.where(clips == 0, widest, clips)
