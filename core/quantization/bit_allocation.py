"""Mixed-precision bit allocation: sensitivities of tensors, and bits under a memory budget.

Tensors differ in their sensitivity to rounding. Assuming that per-tensor losses add up gives

    minimize  sum_t cost_t(bits_t)      subject to  sum_t size_t bits_t <= budget,

which is solved greedily, by widening the tensor whose loss falls most per added bit:

    quantizers = weight_paths(policy, params)
    costs = candidate_errors(loss, params, quantizers)
    widths = allocate(costs, sizes, budget_bits=4.5 * sum(sizes.values()))
    policy = apply_allocation(policy, widths)

Learned clips are reinitialized from the weights, by `Quantizer.init`, for each width.

References:
    Y. Shoham and A. Gersho, "Efficient Bit Allocation for an Arbitrary Set of Quantizers", 1988,
        IEEE Transactions on Acoustics, Speech, and Signal Processing 36(9).
"""

import dataclasses
import functools
import math
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp

from ..jax_tools.trees import join
from .policy import Policy
from .quantizer import Quantizer
from .quantizers import SAWB_COEFFICIENTS, Sawb, max_abs

Loss = Callable[[Any], Any]  # params -> scalar
OnStep = Callable[[int, int], None]  # (losses evaluated, losses in all)
Mode = Literal["only", "all_but"]


class Sensitivity(NamedTuple):
    """The effect of quantizing one tensor."""

    path: str  # in the tree of parameters
    loss_change: float  # loss minus reference, see `sensitivity`
    relative_error: float  # ||x_hat - x||^2 / ||x||^2 when quantized; 0 for a tensor of zeros
    size: int  # number of elements


def sensitivity(
    loss: Loss,
    params: Any,
    quantizers: Mapping[str, Quantizer],
    *,
    mode: Mode = "only",
    on_step: OnStep | None = None,
) -> list[Sensitivity]:
    """Measures how the loss depends on the quantization of each tensor.

    Args:
        loss: ``loss(params) -> scalar``, such as a jitted mean over calibration batches; called
            once for each tensor and once for the reference.
        params: a tree of weights in float.
        quantizers: path -> quantizer, as from `policy.weight_paths`.
        mode: "only" quantizes one tensor and compares with float. "all_but" quantizes all others
            and compares with all quantized: a negative change is the gain of leaving it in float.
        on_step: called after each evaluation with the number done and the total.

    Returns:
        One record for each tensor, in the order of `quantizers`.

    Example:
        >>> from gossamer.core.quantization import max_abs
        >>> from gossamer.core.quantization.bit_allocation import sensitivity
        >>> params = {"coarse": jnp.array([7.0, 1.0]), "fine": jnp.array([7.0, 0.4])}
        >>> loss = lambda params: jnp.sum((params["coarse"] - 1) ** 2 + (params["fine"] - 1) ** 2)
        >>> effects = sensitivity(loss, params, dict.fromkeys(params, max_abs(4)))
        >>> max(effects, key=lambda tensor: tensor.loss_change).path  # 0.4 is rounded to 0
        'fine'
    """
    if mode not in get_args(Mode):
        raise ValueError(f"`mode` must be one of {get_args(Mode)}, got {mode!r}.")
    tensors = _tensors(params, quantizers)
    rounded = {path: _quantize(quantizers[path], x) for path, x in tensors.items()}
    reference, other = (tensors, rounded) if mode == "only" else (rounded, tensors)
    trials = [reference, *(reference | {path: other[path]} for path in tensors)]
    changes = _loss_changes(loss, params, trials, len(trials), on_step)
    return [
        Sensitivity(path, change, float(_relative_error(x, rounded[path])), x.size)
        for (path, x), change in zip(tensors.items(), changes, strict=True)
    ]


def candidate_errors(
    loss: Loss,
    params: Any,
    quantizers: Mapping[str, Quantizer],
    widths: Iterable[int] = (2, 3, 4, 5, 6, 8),
    *,
    on_step: OnStep | None = None,
) -> dict[str, dict[int, float]]:
    """Measures the loss increase of each tensor at each bit width, with the others in float.

    Args:
        loss: see `sensitivity`; called once for each tensor and width, and once in float.
        params: a tree of weights in float.
        quantizers: path -> quantizer, remade for each width by `with_bits`.
        widths: the bits to try, 2 to 8.
        on_step: see `sensitivity`.

    Returns:
        path -> bits -> increase of the loss over that in float; over few batches, it may be
        negative and need not fall with the width.
    """
    tensors = _tensors(params, quantizers)
    candidates = {
        (path, bits): with_bits(quantizers[path], bits) for bits in set(widths) for path in tensors
    }

    def trials():  # one at a time: all of them would be several copies of the model
        yield {}
        for (path, _), quantizer in candidates.items():
            yield {path: _quantize(quantizer, tensors[path])}

    changes = _loss_changes(loss, params, trials(), 1 + len(candidates), on_step)
    change_of = dict(zip(candidates, changes, strict=True))
    return {path: {bits: change_of[path, bits] for bits in sorted(set(widths))} for path in tensors}


def allocate(
    costs: Mapping[str, Mapping[int, float]], sizes: Mapping[str, int], *, budget_bits: float
) -> dict[str, int]:
    """Chooses bit widths, path -> bits, of small total cost within a budget.

    From the narrowest widths, it greedily takes the step that fits and lowers the cost most per
    added bit. Until one does not fit, these steps are edges of the lower convex hulls of (size *
    bits, cost): the result is optimal if they spend the budget exactly, and otherwise within one
    edge's cost of the optimum. The search is repeated from each uniform width that fits, so the
    result is no worse than any of those.

    Args:
        costs: path -> bits -> increase of the loss, as from `candidate_errors`. A width that
            is no better than a narrower one is never taken, nor is one whose cost is not finite.
        sizes: path -> number of elements, for the same paths.
        budget_bits: the limit on the total size of all codes, excluding scales.

    Example:
        >>> from gossamer.core.quantization.bit_allocation import allocate
        >>> costs = {"a": {2: 1.0, 4: 0.1}, "b": {2: 0.3, 4: 0.2}}
        >>> allocate(costs, {"a": 10, "b": 10}, budget_bits=60)
        {'a': 4, 'b': 2}
    """
    if costs.keys() != sizes.keys():
        different = ", ".join(sorted(costs.keys() ^ sizes.keys()))
        raise ValueError(
            f"`sizes` and `costs` must have the same keys, but only one has {different}."
        )
    useful = {path: _useful(path, losses) for path, losses in costs.items()}
    least = _total(sizes, {path: min(losses) for path, losses in useful.items()})
    if not least <= budget_bits:
        raise ValueError(
            f"`budget_bits` must be at least {least}, the total size with every tensor at its "
            f"lowest bit width, got {budget_bits}. Increase the budget, or add lower bit widths to "
            "`costs`."
        )
    starts = [
        {
            path: max((width for width in losses if width <= bits), default=min(losses))
            for path, losses in useful.items()
        }
        for bits in sorted({0}.union(*costs.values()))  # 0: the narrowest of each
    ]
    fitting = [start for start in starts if _total(sizes, start) <= budget_bits]
    results = [_widen(start, useful, sizes, budget_bits) for start in fitting]
    return min(results, key=lambda widths: sum(useful[path][widths[path]] for path in useful))


def apply_allocation(policy: Policy, allocation: Mapping[str, int]) -> Policy:
    """Prepends to a policy one rule per path of `allocation`, at that width (see `with_bits`)."""
    rules = []
    for path, bits in allocation.items():
        quantizer = policy.weight(path)
        if quantizer is None:
            raise ValueError(
                f"`policy` must quantize every parameter in `allocation`, but leaves {path!r} in "
                "float. Add a rule for this parameter, or remove it from `allocation`."
            )
        rules.append((re.escape(path), with_bits(quantizer, bits)))
    return dataclasses.replace(policy, weights=(*rules, *policy.weights))


def with_bits(quantizer: Quantizer, bits: int) -> Quantizer:
    """A copy of a quantizer at another width; at 7 and 8 bits `max_abs` stands in for SAWB."""
    if isinstance(quantizer, Sawb) and bits > max(SAWB_COEFFICIENTS):
        return max_abs(bits, quantizer.blocks)
    return dataclasses.replace(quantizer, bits=bits)


def _widen(widths, useful, sizes, budget_bits) -> dict[str, int]:
    """Takes the steepest step that fits until none does."""
    widths = dict(widths)
    while True:
        spare = budget_bits - _total(sizes, widths)
        steps = [
            ((losses[widths[path]] - losses[bits]) / added, -added, path, bits)
            for path, losses in useful.items()
            for bits in losses
            if 0 < (added := sizes[path] * (bits - widths[path])) <= spare
        ]
        if not steps:
            return widths
        *_, path, bits = max(steps)
        widths[path] = bits


def _useful(path: str, losses: Mapping[int, float]) -> dict[int, float]:
    """The widths whose cost is finite and less than that of every narrower one."""
    useful: dict[int, float] = {}
    for bits in sorted(losses):
        if -math.inf < losses[bits] < min(useful.values(), default=math.inf):
            useful[bits] = losses[bits]
    if not useful:
        raise ValueError(
            f"`costs` must have a finite cost for {path!r} at one or more bit widths, got "
            f"{dict(losses)}."
        )
    return useful


def _total(sizes: Mapping[str, int], widths: Mapping[str, int]) -> int:
    return sum(sizes[path] * bits for path, bits in widths.items())


def _loss_changes(loss: Loss, params, trials, total, on_step: OnStep | None) -> list[float]:
    """The loss with each replacement of tensors, path -> tensor, minus that with the first."""
    losses = []
    for replacements in trials:
        tree = jax.tree.map_with_path(
            lambda path, leaf, new=replacements: new.get(join(path), leaf), params
        )
        losses.append(float(loss(tree)))
        if on_step is not None:
            on_step(len(losses), total)
    return [value - losses[0] for value in losses[1:]]


def _tensors(params: Any, paths: Iterable[str]) -> dict[str, jax.Array]:
    leaves = {join(path): leaf for path, leaf in jax.tree.leaves_with_path(params)}
    for path in paths:
        if path not in leaves:
            known = ", ".join(list(leaves)[:20])
            raise ValueError(
                "`quantizers` must have paths of `params` as its keys, got the unknown path "
                f"{path!r}. Valid paths include {known}."
            )
    return {path: leaves[path] for path in paths}


@functools.partial(jax.jit, static_argnums=0)
def _quantize(quantizer: Quantizer, x: jax.Array) -> jax.Array:
    return quantizer.apply(quantizer.init(x), x)


@jax.jit
def _relative_error(x: jax.Array, rounded: jax.Array) -> jax.Array:
    x = x.astype(jnp.promote_types(x.dtype, jnp.float32))
    norm = jnp.sum(jnp.square(x))
    return jnp.sum(jnp.square(rounded - x)) / jnp.maximum(norm, jnp.finfo(x.dtype).tiny)
