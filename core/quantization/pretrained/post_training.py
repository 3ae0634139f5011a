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
from .network import PretrainedNetwork, count_bytes, deployed, make_report

Item = TypeVar("Item")

_ACTIVATIONS = {4: Stepped(4, CHANNEL), 8: BY_ROW, 32: None}
_PROBED_BATCHES = 6  # batches whose gradients measure costs
# Without `max_bytes`, 8 bits go to weights whose cost per byte is this many times the mean.
_SENSITIVE_RATIO = 3.0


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
    calibration, held_out = split_batches(batches)
    params = as_arrays(params)
    exact = _divergence.compared(jax.eval_shape(apply, params, *calibration[0]), logits=logits)
    leaves, tree = dict(named_leaves(params)), jax.tree.structure(params)
    candidates = _leave_out_kept(
        _calibration.find_candidates(apply, params, calibration[0]), leaves, keep
    )
    round_to = functools.partial(_round, leaves, candidates, activation_bits)
    sizes = {
        name: {
            bits: count_bytes(jax.eval_shape(functools.partial(round_to, name, bits)))
            for bits in (4, 8)
        }
        for name in candidates
    }
    spare_bytes = _count_spare_bytes(
        max_bytes, leaves, {name: sizes[name][weight_bits] for name in candidates}
    )
    warn_without_native_kernels()
    console = Console(stderr=True, quiet=not show_progress)

    rounded: dict[str, Stored] = {}
    for names in _calibration.stages(candidates):
        grams = _calibration.gather_grams(
            apply,
            tree.unflatten((leaves | rounded).values()),
            _with_progress(calibration, "batches read", console),
            {name: candidates[name] for name in names},
        )
        for name in _with_progress(names, "weights rounded", console):
            if name in grams and not np.isfinite(grams[name]).all():
                raise ValueError(
                    f"`batches` must give finite activations, but those that meet {name} are not; "
                    "look for NaN in them."
                )
            rounded[name] = round_to(name, weight_bits, grams.pop(name, None))
            jax.block_until_ready(rounded[name])  # for the progress
    if weight_bits == 4:
        probed = _with_progress(
            calibration[:: max(1, len(calibration) // _PROBED_BATCHES)][:_PROBED_BATCHES],
            "batches probed",
            console,
        )
        costs = _calibration.measure_costs(apply, params, probed, rounded, logits=logits)
        extra_bytes = {name: sizes[name][8] - sizes[name][4] for name in candidates}
        for name in _choose_for_eight_bits(costs, extra_bytes, spare_bytes):
            rounded[name] = round_to(name, 8, smoothing=rounded[name].smoothing)

    small = tree.unflatten((leaves | rounded).values())
    shown = _with_progress(held_out, "batches compared", console)
    divergence = compare_with_float(apply, params, logits=logits)(small, shown)
    if not np.isfinite(divergence):
        raise ValueError(
            "`batches` must give finite outputs, but those held out do not; look for NaN."
        )
    logits = _divergence.are_logits(exact, logits=logits)
    report = make_report(small, count_bytes(params), divergence, logits=logits)
    console.out(visible(report), highlight=False)
    return PretrainedNetwork(apply, small, report)


def _check_bits(weight_bits: int, activation_bits: int) -> None:
    if weight_bits not in (4, 8):
        raise ValueError(f"`weight_bits` must be 4 or 8, got {weight_bits}; `quantize` has others.")
    if activation_bits not in _ACTIVATIONS:
        raise ValueError(f"`activation_bits` must be 4, 8 or 32, got {activation_bits}.")


def split_batches(batches: Iterable[Any]) -> tuple[list[Batch], list[Batch]]:
    """The calibration batches and the held-out ones."""
    if isinstance(batches, Mapping | jax.Array | np.ndarray):
        raise TypeError(
            f"`batches` must be a list of inputs of `apply`, got one {type(batches).__name__}; cut "
            "it into several."
        )
    tuples = [batch if type(batch) is tuple else (batch,) for batch in batches]
    if len(tuples) < 2:
        raise ValueError(
            f"`batches` must be at least 2, of which one is held out, got {len(tuples)}."
        )
    held_out = max(1, len(tuples) // 10)
    return tuples[:-held_out], tuples[-held_out:]


def as_arrays(params: Any) -> Any:
    """The parameters as JAX arrays; TypeError for quantized ones, and for other objects."""
    for name, leaf in named_leaves(params, is_stored):
        if is_stored(leaf):
            raise TypeError(f"`params` must be floats, but {name} is quantized already.")
        if not isinstance(leaf, jax.Array | np.ndarray | np.generic | int | float):
            raise TypeError(
                f"`params` must be a tree of arrays, but {name} is a {type(leaf).__name__}; part "
                "them from the rest, as equinox.partition and nnx.split do."
            )
    return jax.tree.map(jnp.asarray, params)


def _leave_out_kept(
    candidates: dict[str, Candidate], leaves: Mapping[str, Any], keep: str | None
) -> dict[str, Candidate]:
    """The candidates that `keep` does not match; ValueError for none, or for NaN in one."""
    kept = [name for name in leaves if keep is not None and re.fullmatch(keep, name)]
    if keep is not None and not kept:
        raise ValueError(
            f"`keep` must match a parameter, got {keep!r}; names are {', '.join([*leaves][:20])}."
        )
    chosen = {name: candidate for name, candidate in candidates.items() if name not in kept}
    if not chosen:
        raise ValueError(
            "`apply` must multiply or look up a parameter of 1,024 elements or more as it stands, "
            f"but does so with none; the largest are {_name_largest(leaves)}."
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
    """Quantizes the parameter `name`; the inputs of 8-bit weights get at least 8 bits."""
    round_weight = functools.partial(
        _rounding.round_weight, layout=candidates[name].layout, bits=bits
    )
    stored = sharding.like_weight(round_weight, leaves[name], grams, smoothing)
    return dataclasses.replace(stored, activation=_ACTIVATIONS[max(activation_bits, bits)])


def _count_spare_bytes(
    max_bytes: int | None, leaves: Mapping[str, Any], sizes: Mapping[str, int]
) -> int | None:
    """The bytes that `max_bytes` leaves beyond the smallest possible file."""
    if max_bytes is None:
        return None
    floats = {name: leaf for name, leaf in leaves.items() if name not in sizes}
    # An upper bound for each parameter's tensor entries, metadata, bits and place in the tree.
    header = sum(
        (900 + 8 * len(name)) if name in sizes else (150 + 4 * len(name)) for name in leaves
    )
    float_bytes = count_bytes(floats)
    least = sum(sizes.values()) + float_bytes + header + 1000
    if max_bytes < least:
        raise ValueError(
            f"`max_bytes` must be at least {least:,}, got {max_bytes:,}; {float_bytes:,} of "
            f"them stay in float{', most of all ' + _name_largest(floats) if floats else ''}."
        )
    return max_bytes - least


def _choose_for_eight_bits(
    costs: Mapping[str, float], extra_bytes: Mapping[str, int], spare_bytes: int | None
) -> Iterator[str]:
    """The weights whose rounding costs most for each byte that 8 bits would add.

    They fill `spare_bytes`, the most sensitive first; without a limit, only outliers are chosen.
    """
    mean_cost_per_byte = sum(costs.values()) / max(sum(extra_bytes.values()), 1)
    for name in sorted(costs, key=lambda name: -costs[name] / max(extra_bytes[name], 1)):
        if spare_bytes is None:
            if costs[name] > _SENSITIVE_RATIO * mean_cost_per_byte * extra_bytes[name]:
                yield name
        elif extra_bytes[name] <= spare_bytes:
            spare_bytes -= extra_bytes[name]
            yield name


def compare_with_float(
    apply: Callable[..., Any], params: Any, *, logits: bool
) -> Callable[..., float]:
    """Makes ``(quantized parameters, batches) -> mean divergence`` from the float `params`."""

    @jax.jit
    def divergence(params: Any, small: Any, batch: Batch) -> jax.Array:
        exact = _divergence.compared(apply(params, *batch), logits=logits)
        rounded = _divergence.compared(deployed(apply)(small, *batch), logits=logits)
        return _divergence.divergence(exact, rounded, logits=logits)

    def mean_divergence(small: Any, batches: Iterable[Batch]) -> float:
        return float(np.mean([float(divergence(params, small, batch)) for batch in batches]))

    return mean_divergence


def _with_progress(items: Sequence[Item], unit: str, console: Console) -> Iterator[Item]:
    with Amount(len(items), unit, console=console) as amount:
        for item in items:
            yield item
            amount.advance(1)


def _name_largest(leaves: Mapping[str, Any]) -> str:
    return ", ".join(sorted(leaves, key=lambda name: -leaves[name].size)[:3])
