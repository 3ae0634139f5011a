"""GPTQ for formats with a scale for each group of inputs, with a search for these scales.

Groups are rounded from the last to the first. Each compensates for the errors of the groups that
are already rounded. It is then rounded with each candidate scale, and every output keeps the scale
with the least loss. See `gptq` for the loss.
"""

import functools
import math
from typing import NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.linalg import solve_triangular

from .. import gptq
from ..quantizer import positive

# Outputs are rounded together as far as their errors stay in the cache, but at least 256. Each
# group reads all errors, and a core of a Xeon keeps 1 MB: with 4 MB that product takes 2.5 times as
# long. An accelerator gets wider panels, which start fewer kernels.
_CPU_PANEL_ERRORS, _PANEL_ERRORS, _MIN_COLUMNS = 2**18, 2**20, 256


class GroupFormat(Protocol):
    """The grid of a format and its candidate scales; see `RuntimeFormat`."""

    def nearest_codes(self, quotients: jax.Array) -> jax.Array:
        """Returns the codes nearest to weights that were divided by their scales."""
        ...

    def candidate_scales(self, group: jax.Array) -> jax.Array:
        """Returns the scales ``[candidates, out]`` to try for weights ``[group_size, out]``."""
        ...


class Feedback(NamedTuple):
    """How GPTQ passes on rounding errors, for each group of rows; see `gptq.factorize`."""

    within: jax.Array  # [groups, size, size], among the rows of a group
    from_later: jax.Array | None  # [groups, size, section], of the groups that are rounded already
    loss_weights: jax.Array  # [groups, size]


def no_feedback(inputs: int, group_size: int) -> Feedback:
    """Makes the feedback that passes on no error, which rounds to the nearest codes."""
    shape = inputs // group_size, group_size
    return Feedback(jnp.zeros((*shape, group_size)), None, jnp.ones(shape))


def find_feedback(hessians: jax.Array, damping: float, group_size: int) -> Feedback:
    """Damps and factorizes the Hessian of each section of inputs, ``[sections, size, size]``."""
    section = hessians.shape[-1]
    groups = section // group_size
    mean_diagonal = positive(jnp.mean(jnp.diagonal(hessians, axis1=1, axis2=2)))

    def factorize(hessian: jax.Array) -> Feedback:
        damped = hessian / mean_diagonal + damping * jnp.eye(section, dtype=hessian.dtype)
        feedback, loss_weights = gptq.factorize(damped)
        feedback = feedback.reshape(groups, group_size, section)
        diagonal = np.arange(groups)
        within = feedback.reshape(groups, group_size, groups, group_size)[diagonal, :, diagonal]
        # The errors of later groups move a group's optimum once; its own rows then aim at that.
        from_later = solve_triangular(within, feedback, unit_diagonal=True)
        return Feedback(within, from_later, loss_weights.reshape(groups, group_size))

    # The groups of all sections follow each other on one axis.
    return jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), jax.lax.map(factorize, hessians))


def round_matrix(weight: jax.Array, feedback: Feedback, grid: GroupFormat) -> list[jax.Array]:
    """Returns int8 codes ``[in, out]`` and scales ``[groups, out]`` for a weight ``[in, out]``."""
    inputs, outputs = weight.shape
    section = inputs if feedback.from_later is None else feedback.from_later.shape[-1]
    panel_errors = _CPU_PANEL_ERRORS if jax.default_backend() == "cpu" else _PANEL_ERRORS
    num_panels = math.ceil(outputs / max(_MIN_COLUMNS, panel_errors // section))
    columns = math.ceil(outputs / num_panels)
    round_panel = functools.partial(_round_columns, feedback=feedback, grid=grid)
    # [in, panels, columns]. Outputs do not affect each other, so each panel is rounded alone.
    panels = jnp.pad(weight, ((0, 0), (0, -outputs % columns))).reshape(inputs, -1, columns)
    of_panels = jax.lax.map(round_panel, panels.swapaxes(0, 1))
    return [x.swapaxes(0, 1).reshape(x.shape[1], -1)[:, :outputs] for x in of_panels]


def _round_columns(weight: jax.Array, feedback: Feedback, grid: GroupFormat) -> list[jax.Array]:
    """Rounds some outputs to codes and scales, from the last group to the first."""
    inputs, columns = weight.shape
    group_size = feedback.within.shape[-1]

    def round_next(
        errors: jax.Array, group: tuple[jax.Array, jax.Array, Feedback]
    ) -> tuple[jax.Array, list[jax.Array]]:
        first_row, rows, (within, from_later, loss_weights) = group
        optimum = rows
        if from_later is not None:
            section = from_later.shape[1]
            section_start = first_row - first_row % section
            optimum += from_later @ jax.lax.dynamic_slice_in_dim(errors, section_start, section)
        codes, scales = _round_group(optimum, within, loss_weights, grid)
        # [in, columns]; zero for the groups that are still to be rounded.
        errors = jax.lax.dynamic_update_slice_in_dim(errors, rows - codes * scales, first_row, 0)
        return errors, [codes.astype(jnp.int8), scales]

    groups = jnp.arange(0, inputs, group_size), weight.reshape(-1, group_size, columns), feedback
    _, (codes, scales) = jax.lax.scan(round_next, jnp.zeros_like(weight), groups, reverse=True)
    return [codes.reshape(-1, columns), scales.reshape(-1, columns)]


def _round_group(
    rows: jax.Array, feedback: jax.Array, loss_weights: jax.Array, grid: GroupFormat
) -> tuple[jax.Array, jax.Array]:
    """Runs GPTQ on one group with each candidate scale; every output keeps its best one.

    Returns:
        Codes ``[group_size, out]`` and scales ``[1, out]``.
    """
    scales = grid.candidate_scales(rows)
    # To GPTQ the candidates are just more columns; that is faster than a `vmap` over them.
    copies = jnp.tile(rows, (1, len(scales)))
    codes, losses = gptq.round_rows_to(
        grid.nearest_codes,
        copies,
        scales.reshape(1, -1),
        feedback.astype(rows.dtype),
        loss_weights.astype(rows.dtype),
    )
    best = losses.reshape(scales.shape).argmin(0, keepdims=True)  # [1, out]
    codes = jnp.take_along_axis(codes.reshape(len(rows), *scales.shape), best[None], axis=1)
    return codes[:, 0], jnp.take_along_axis(scales, best, axis=0)
