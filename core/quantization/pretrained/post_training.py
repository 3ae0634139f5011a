"""Post-training quantization of any function: no policy, no labels, no training.

    1. The jaxpr is searched for weight matrices and embedding tables.
    2. Batches give the Gram matrix of each one's inputs, for as many layers at a time as fit
       1 GB; earlier layers are already quantized.
    3. Each matrix is smoothed, rotated and rounded to 4 bits by GPTQ.
    4. Gradients estimate the cost of each rounding; the most sensitive matrices get 8 bits.

References:
    E. Frantar et al., "GPTQ", 2022, arXiv:2210.17323.
    S. Ashkboos et al., "QuaRot", 2024, arXiv:2404.00456.
"""

import dataclasses
import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import jax
import jax.numpy as jnp
import numpy as np
from rich.console import Console

from ...guards.texts import visible
from ...runs.progress import Amount
from ...trees import named_leaves
from .._stepped import Stepped
from .._tracing import sharding
from .._tracing.reader import is_stored
from .._tracing.stored import BY_ROW, Stored
from ..granularity import CHANNEL
from ..tensor import warn_without_native_kernels
from . import _calibration, _divergence, _rounding
from ._calibration import Batch, Candidate
from .network import PretrainedNetwork, _bytes, _report, deployed

Item = TypeVar("Item")

_ACTIVATIONS = {4: Stepped(4, CHANNEL), 8: BY_ROW, 32: None}
_PROBED = 6  # batches whose gradients measure costs
_DEAR = 3.0  # without `max_bytes`, 8 bits go to weights above this multiple of the mean cost/byte


def quantize_pretrained(
    apply: Callable[..., Any],
    params: Any,
    batches: Iterable[Any],
    *,
    weight_bits: int = 4,
    activation_bits: int = 8,
    max_bytes: int | None = None,
    keep: str | None = None,
    logits: bool = True,
    show_progress: bool = True,
) -> PretrainedNetwork:
    """Quantizes a trained network, calibrated on sample inputs.

    Args:
        apply: ``(params, *inputs) -> outputs`` of flax, equinox or plain JAX.
        params: a tree of arrays, of any floating-point type.
        batches: at least two representative inputs: each the one input of `apply`, or a tuple of
            all. About 16,000 rows (tokens, frames, pixels) in all are enough; each shape is
            compiled. The last tenth is held out.
        weight_bits: 4 or 8. With 4, the most sensitive matrices still get 8.
        activation_bits: 8, with a scale for each row; 4, with a step for each 32 inputs too; or 32
            for floats. The inputs of 8-bit matrices get at least 8.
        max_bytes: the file size limit; spare bytes go to 8-bit matrices.
        keep: a regular expression for the whole names of parameters that stay in float.
        logits: whether to compare logits (the output of that name, else the first) by KL
            divergence; otherwise all outputs are compared by relative squared error.
        show_progress: whether progress and the report go to standard error.

    Raises:
        ValueError: if weights or activations are not finite, or `max_bytes` is out of reach.

    Example:
        >>> small = quantize_pretrained(model.apply, variables, batches)
        >>> outputs = jax.jit(small.apply)(small.params, inputs)
        >>> small.save("model.safetensors")
    """
    _check_bits(weight_bits, activation_bits)
    seen, held_out = _split(batches)
    params = _arrays(params)
    exact = _divergence.compared(jax.eval_shape(apply, params, *seen[0]), logits=logits)
    leaves, tree = dict(named_leaves(params)), jax.tree.structure(params)
    candidates = _choose(_calibration.find_candidates(apply, params, seen[0]), leaves, keep)
    round_to = functools.partial(_round, leaves, candidates, activation_bits)
    sizes = {
        name: {
            bits: _bytes(jax.eval_shape(functools.partial(round_to, name, bits))) for bits in (4, 8)
        }
        for name in candidates
    }
    room = _room(max_bytes, leaves, {name: sizes[name][weight_bits] for name in candidates})
    warn_without_native_kernels()
    console = Console(stderr=True, quiet=not show_progress)

    rounded: dict[str, Stored] = {}
    for names in _calibration.stages(candidates):
        grams = _calibration.gather_grams(
            apply,
            tree.unflatten((leaves | rounded).values()),
            _shown(seen, "batches read", console),
            {name: candidates[name] for name in names},
        )
        for name in _shown(names, "weights rounded", console):
            if name in grams and not np.isfinite(grams[name]).all():
                raise ValueError(
                    f"`batches` must give finite activations, but those that meet {name} are not; "
                    "look for NaN in them."
                )
            rounded[name] = round_to(name, weight_bits, grams.pop(name, None))
            jax.block_until_ready(rounded[name])  # for the progress
    if weight_bits == 4:
        probed = _shown(seen[:: max(1, len(seen) // _PROBED)][:_PROBED], "batches probed", console)
        costs = _calibration.measure_costs(apply, params, probed, rounded, logits=logits)
        more = {name: sizes[name][8] - sizes[name][4] for name in candidates}
        for name in _dearest(costs, more, room):
            rounded[name] = round_to(name, 8, smoothing=rounded[name].smoothing)

    small = tree.unflatten((leaves | rounded).values())
    shown = _shown(held_out, "batches compared", console)
    divergence = _compare(apply, params, logits=logits)(small, shown)
    if not np.isfinite(divergence):
        raise ValueError(
            "`batches` must give finite outputs, but those held out do not; look for NaN."
        )
    logits = _divergence.are_logits(exact, logits=logits)
    report = _report(small, _bytes(params), divergence, logits=logits)
    console.out(visible(report), highlight=False)
    return PretrainedNetwork(apply, small, report)


def _check_bits(weight_bits: int, activation_bits: int) -> None:
    if weight_bits not in (4, 8):
        raise ValueError(f"`weight_bits` must be 4 or 8, got {weight_bits}; `quantize` has others.")
    if activation_bits not in _ACTIVATIONS:
        raise ValueError(f"`activation_bits` must be 4, 8 or 32, got {activation_bits}.")


def _split(batches: Iterable[Any]) -> tuple[list[Batch], list[Batch]]:
    """The calibration batches and the held-out ones."""
    if isinstance(batches, Mapping | jax.Array | np.ndarray):
        raise TypeError(
            f"`batches` must be a list of inputs of `apply`, got one {type(batches).__name__}; cut "
            "it into several."
        )
    found = [batch if type(batch) is tuple else (batch,) for batch in batches]
    if len(found) < 2:
        raise ValueError(
            f"`batches` must be at least 2, of which one is held out, got {len(found)}."
        )
    held_out = max(1, len(found) // 10)
    return found[:-held_out], found[-held_out:]


def _arrays(params: Any) -> Any:
    for name, leaf in named_leaves(params, is_stored):
        if is_stored(leaf):
            raise TypeError(f"`params` must be floats, but {name} is quantized already.")
        if not isinstance(leaf, jax.Array | np.ndarray | np.generic | int | float):
            raise TypeError(
                f"`params` must be a tree of arrays, but {name} is a {type(leaf).__name__}; part "
                "them from the rest, as equinox.partition and nnx.split do."
            )
    return jax.tree.map(jnp.asarray, params)


def _choose(
    candidates: dict[str, Candidate], leaves: Mapping[str, Any], keep: str | None
) -> dict[str, Candidate]:
    kept = [name for name in leaves if keep is not None and re.fullmatch(keep, name)]
    if keep is not None and not kept:
        raise ValueError(
            f"`keep` must match a parameter, got {keep!r}; names are {', '.join([*leaves][:20])}."
        )
    chosen = {name: each for name, each in candidates.items() if name not in kept}
    if not chosen:
        raise ValueError(
            "`apply` must multiply or look up a parameter of 1,024 elements or more as it stands, "
            f"but does so with none; the largest are {_largest(leaves)}."
        )
    for name in chosen:
        if not jnp.isfinite(leaves[name]).all():
            raise ValueError(f"`params` must be finite, but {name} is not; load them again.")
    return chosen


def _round(
    leaves: Mapping[str, Any],
    candidates: Mapping[str, Candidate],
    activation_bits: int,
    name: str,
    bits: int,
    grams: jax.Array | None = None,
    smoothing: jax.Array | None = None,
) -> Stored:
    round_weight = functools.partial(
        _rounding.round_weight, layout=candidates[name].layout, bits=bits
    )
    stored = sharding.like_weight(round_weight, leaves[name], grams, smoothing)
    return dataclasses.replace(stored, activation=_ACTIVATIONS[max(activation_bits, bits)])


def _room(max_bytes: int | None, leaves: Mapping[str, Any], sizes: Mapping[str, int]) -> int | None:
    """The bytes that `max_bytes` leaves beyond the smallest possible file."""
    if max_bytes is None:
        return None
    floats = {name: leaf for name, leaf in leaves.items() if name not in sizes}
    # An upper bound for each parameter's tensor entries, metadata, bits and place in the tree.
    header = sum(
        (900 + 8 * len(name)) if name in sizes else (150 + 4 * len(name)) for name in leaves
    )
    least = sum(sizes.values()) + _bytes(floats) + header + 1000
    if max_bytes < least:
        raise ValueError(
            f"`max_bytes` must be at least {least:,}, got {max_bytes:,}; {_bytes(floats):,} of "
            f"them stay in float{', most of all ' + _largest(floats) if floats else ''}."
        )
    return max_bytes - least


def _dearest(
    costs: Mapping[str, float], more: Mapping[str, int], room: int | None
) -> Iterator[str]:
    """The weights worth promoting to 8 bits, by cost per extra byte."""
    usual = sum(costs.values()) / max(sum(more.values()), 1)
    for name in sorted(costs, key=lambda name: -costs[name] / max(more[name], 1)):
        if room is None and costs[name] > _DEAR * usual * more[name]:
            yield name
        elif room is not None and more[name] <= room:
            room -= more[name]
            yield name


def _compare(apply: Callable[..., Any], params: Any, *, logits: bool) -> Callable[..., float]:
    """``(small, batches) ->`` the mean divergence of quantized parameters from these."""

    @jax.jit
    def divergence(params: Any, small: Any, batch: Batch) -> jax.Array:
        outputs = apply(params, *batch), deployed(apply)(small, *batch)
        exact, found = (_divergence.compared(each, logits=logits) for each in outputs)
        return _divergence.divergence(exact, found, logits=logits)

    return lambda small, batches: float(
        np.mean([float(divergence(params, small, x)) for x in batches])
    )


def _shown(items: Sequence[Item], unit: str, console: Console) -> Iterator[Item]:
    with Amount(len(items), unit, console=console) as amount:
        for item in items:
            yield item
            amount.advance(1)


def _largest(leaves: Mapping[str, Any]) -> str:
    return ", ".join(sorted(leaves, key=lambda name: -leaves[name].size)[:3])
