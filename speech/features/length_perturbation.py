"""Length perturbation: random deletion and insertion of frames.

`drop_and_insert` is algorithm 1 of arXiv:2203.15176. For a recording of T frames:

    with probability p_s:  r_s T random frames each start a deletion of 1 to T_s frames
    with probability p_p:  r_p T' of the T' remaining frames are each followed by 1 to T_p zeros

Deletions that overlap merge. After normalization, a frame of zeros is the mean frame.

Shapes stay static: frame t is repeated ``r_t`` times, 0 if dropped, 1 if kept, and more if zeros
follow. The cumulative sum of ``r`` gives every position of the output its source.

`length_perturb` is a variant with one decision for both steps and runs of a fixed length n. It
keeps a frame with probability C(T - n, m) / C(T, m), for m = r_s T starts; see `lost_share`.

A run is a stretch of consecutive frames that is deleted or inserted. A row is one recording of the
batch, and the chosen rows (`is_chosen`) are those that a random draw has selected for the step.

References:
    Cui, Saon, Nagano, Suzuki, Fukuda, Kingsbury, Kurata, Improving generalization of deep neural
    network acoustic models with length perturbation and n-best based label smoothing, 2022,
    arXiv:2203.15176. `length_perturb` follows claim 1 of US 12,482,483 (see NOTICE).
"""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from ...core.jax_tools import trees
from .._sharding import on_automatic_axes, per_example
from .random_subsets import draw_subset, draw_uniform


@partial(jax.jit, static_argnames=("drop_fraction", "drop_run", "insert_fraction", "insert_run"))
@on_automatic_axes
def drop_and_insert(
    key: jax.Array,
    features: jax.Array,
    paddings: jax.Array,
    *,
    drop_probability: float | jax.Array = 0.7,
    drop_fraction: float = 0.1,
    drop_run: int = 7,
    insert_probability: float | jax.Array = 0.7,
    insert_fraction: float = 0.1,
    insert_run: int = 3,
    min_frames: jax.Array | None = None,
) -> tuple[jax.Array, jax.Array]:
    """Drops frames and inserts zeros: length perturbation as in arXiv:2203.15176, algorithm 1.

    Each of the two steps has its own probability, and each run a length of its own, uniform from
    1 to the longest. The defaults are the best of table 1. With them the first step deletes 34% of
    a recording, and the second lengthens it by 20%. The paper applies SpecAugment afterwards.

    Args:
        key: random key.
        features: ``[batch, frames, size]``, of zero mean over a recording.
        paddings: ``[batch, frames]``, 1 at padded frames, on the right.
        drop_probability: that a recording gets deletions; the paper's p_s.
        drop_fraction: share of its frames that start a deletion; r_s.
        drop_run: frames of the longest deletion; T_s.
        insert_probability: that a recording gets insertions; p_p.
        insert_fraction: share of the remaining frames that an insertion follows; r_p.
        insert_run: frames of the longest insertion; T_p.
        min_frames: ``[batch]``, at least 1 (the default); a recording that would be left shorter
            gets no deletions.

    Returns:
        ``[batch, longer, size]`` and paddings ``[batch, longer]``, with
        ``longer = frames + round(insert_fraction * frames) * insert_run``.

    Example:
        >>> from gossamer.speech.features import drop_and_insert
        >>> features, paddings = jnp.ones((2, 100, 40)), jnp.zeros((2, 100))
        >>> drop_and_insert(jax.random.key(0), features, paddings)[0].shape
        (2, 130, 40)
    """
    _check(drop_fraction, drop_run, "drop")
    _check(insert_fraction, insert_run, "insert")
    drop_key, insert_key = jax.random.split(key)
    batch, num_frames, _ = features.shape

    # Step 1: some frames each start a deletion.
    # The keys are split as in `length_perturb`: the choice of recordings, deletions, insertions.
    choice_key, frame_key, _ = jax.random.split(drop_key, 3)
    is_chosen = jax.random.bernoulli(choice_key, drop_probability, (batch,))
    kept = _keep(frame_key, paddings == 0, is_chosen, drop_fraction, drop_run, min_frames)
    features, paddings = _gather(features, kept.astype(jnp.int32), num_frames)

    # Step 2: some of the remaining frames are each followed by zeros.
    choice_key, _, frame_key = jax.random.split(insert_key, 3)
    is_chosen = jax.random.bernoulli(choice_key, insert_probability, (batch,))
    return _insert(frame_key, features, paddings == 0, is_chosen, insert_fraction, insert_run)


@partial(
    jax.jit,
    static_argnames=(
        "drop_fraction", "drop_run", "insert_fraction", "insert_run", "with_replacement",
        "drawn_runs",
    ),
)  # fmt: skip
@on_automatic_axes
def length_perturb(
    key: jax.Array,
    features: jax.Array,
    paddings: jax.Array,
    *,
    drop_fraction: float = 0.1,
    drop_run: int = 7,
    insert_fraction: float = 0.1,
    insert_run: int = 3,
    probability: float | jax.Array = 1.0,
    min_frames: jax.Array | None = None,
    with_replacement: bool = False,
    drawn_runs: bool = False,
) -> tuple[jax.Array, jax.Array]:
    """Drops and then inserts frames, independently for every recording.

    One draw decides whether a recording gets both steps, and by default all runs have their full
    length, which deletes 52% of it. `drop_and_insert` is the form of arXiv:2203.15176.

    Args:
        key: random key.
        features: ``[batch, frames, size]``, of zero mean over a recording.
        paddings: ``[batch, frames]``, 1 at padded frames, on the right.
        drop_fraction: frames that start a deletion, per frame, in [0, 1].
        drop_run: frames of a deletion, the starting one included; 0 deletes nothing.
        insert_fraction: frames followed by an insertion, per frame left, in [0, 1].
        insert_run: frames of an insertion; 0 inserts nothing.
        probability: of perturbing a recording at all.
        min_frames: ``[batch]``, at least 1 (the default); a recording that would be left shorter
            gets no deletions.
        with_replacement: allow repeated draws of a frame; deletions then coincide, insertions add.
        drawn_runs: draw the length of each run uniformly from 1 to `drop_run` or `insert_run`.

    Returns:
        ``[batch, longer, size]`` and paddings ``[batch, longer]``, with
        ``longer = frames + round(insert_fraction * frames) * insert_run``.

    Example:
        >>> from gossamer.speech.features import length_perturb
        >>> features, paddings = jnp.ones((2, 100, 240)), jnp.zeros((2, 100))
        >>> longer, _ = length_perturb(jax.random.key(0), features, paddings, drop_run=0)
        >>> longer.shape
        (2, 130, 240)
    """
    _check(drop_fraction, drop_run, "drop")
    _check(insert_fraction, insert_run, "insert")
    choice_key, drop_key, insert_key = jax.random.split(key, 3)
    is_chosen = jax.random.bernoulli(choice_key, probability, (len(features),))
    draw_options = {"with_replacement": with_replacement, "drawn_runs": drawn_runs}
    kept = _keep(
        drop_key, paddings == 0, is_chosen, drop_fraction, drop_run, min_frames, **draw_options
    )
    return _insert(
        insert_key, features, kept, is_chosen, insert_fraction, insert_run, **draw_options
    )


def lost_share(drop_fraction: float, drop_run: int, *, drawn_runs: bool = False) -> float:
    """The share of a long recording's frames that `length_perturb` deletes, on average.

    Example:
        >>> from gossamer.speech.features.length_perturbation import lost_share
        >>> round(lost_share(0.1, 7), 2), round(lost_share(0.03, 7, drawn_runs=True), 2)
        (0.52, 0.11)
    """
    # A frame is deleted if a run starts d frames before it and is longer than d, for any d.
    distances = np.arange(drop_run)
    # P(length > d), for lengths that are uniform in 1..drop_run, or else always drop_run.
    reach_probabilities = 1 - distances / drop_run if drawn_runs else np.ones(drop_run)
    survival_probability = np.prod(1 - drop_fraction * reach_probabilities)
    return float(1 - survival_probability)


def _keep(
    key: jax.Array,
    valid: jax.Array,
    is_chosen: jax.Array,
    fraction: float,
    run: int,
    min_frames: jax.Array | None,
    with_replacement: bool = False,
    drawn_runs: bool = True,
) -> jax.Array:
    """Draws random deletions, and returns the mask ``[batch, frames]`` of the surviving frames.

    Args:
        key: random key.
        valid: ``[batch, frames]``, true at frames that are not padding.
        is_chosen: ``[batch]``, the recordings that get deletions.
        fraction: share of a recording's frames that each start a deletion.
        run: frames of a deletion.
        min_frames: ``[batch]``; a recording that would be left shorter keeps all its frames.
        with_replacement: whether a frame may be drawn as a start more than once.
        drawn_runs: whether each deletion has a random length from 1 to `run` instead.
    """
    if run == 0:  # XLA would not see that nothing is deleted, and would still sort to draw starts.
        return valid
    starts = _draw(key, valid, is_chosen, fraction, with_replacement)
    run_lengths = _run_lengths(key, run, valid.shape, drawn_runs)
    kept = valid & ~_mark_runs(starts, run_lengths)
    min_kept = 1 if min_frames is None else jnp.maximum(min_frames, 1)
    is_long_enough = jnp.sum(kept, axis=1) >= min_kept
    return jnp.where(is_long_enough[:, None], kept, valid)


def _insert(
    key: jax.Array,
    features: jax.Array,
    kept: jax.Array,
    is_chosen: jax.Array,
    fraction: float,
    run: int,
    with_replacement: bool = False,
    drawn_runs: bool = True,
) -> tuple[jax.Array, jax.Array]:
    """Removes the frames that are not `kept`, and inserts runs of zeros after random others.

    Args:
        key: random key.
        features: ``[batch, frames, size]``.
        kept: ``[batch, frames]``, false at padded and deleted frames.
        is_chosen: ``[batch]``, the recordings that get insertions.
        fraction: share of the kept frames that are each followed by an insertion.
        run: frames of an insertion.
        with_replacement: whether a frame may be drawn, and so followed, more than once.
        drawn_runs: whether each insertion has a random length from 1 to `run` instead.

    Returns:
        The features ``[batch, longer, size]`` and their paddings ``[batch, longer]``.
    """
    num_runs = _draw(key, kept, is_chosen, fraction, with_replacement)  # after each frame
    num_zeros = num_runs * _run_lengths(key, run, kept.shape, drawn_runs)
    num_frames = kept.shape[1]
    # The static output length: no frame is dropped, and every possible insertion has `run` frames.
    max_insertions = int(_counts(fraction, num_frames)[-1])
    output_length = num_frames + max_insertions * run
    slots_per_frame = jnp.where(kept, 1 + num_zeros, 0)  # the frame itself, and the zeros after it
    return _gather(features, slots_per_frame, output_length)


def _run_lengths(key: jax.Array, run: int, shape: tuple[int, ...], is_drawn: bool) -> jax.Array:
    """Returns the length of the run that each frame would start, for `shape` ``[batch, frames]``.

    It is uniform from 1 to `run` if `is_drawn`, and otherwise always `run`.
    """
    if not is_drawn or not run:
        return jnp.full(shape, run, jnp.int32)
    # A derived key, since the caller also draws the runs' positions from `key`.
    uniforms = draw_uniform(jax.random.fold_in(key, 1), (shape[0], shape[1]))
    return 1 + jnp.floor(run * uniforms).astype(jnp.int32)


def _draw(
    key: jax.Array,
    candidates: jax.Array,
    is_chosen: jax.Array,
    fraction: float,
    with_replacement: bool,
) -> jax.Array:
    """Draws random frames of each row; returns how often each was drawn, ``[batch, frames]``.

    A row gets `fraction` times as many draws as it has frames marked in `candidates`
    ``[batch, frames]``, and none where `is_chosen` ``[batch]`` is false.
    """
    draws_by_length = _counts(fraction, candidates.shape[1])
    lengths = jnp.sum(candidates, axis=1)
    counts = jnp.where(is_chosen, jnp.asarray(draws_by_length)[lengths], 0)
    if not with_replacement:
        return draw_subset(key, candidates, counts).astype(jnp.int32)
    max_draws = int(draws_by_length[-1])
    return _draw_with_replacement(key, candidates, lengths, counts, max_draws)


def _draw_with_replacement(
    key: jax.Array,
    candidates: jax.Array,
    num_candidates: jax.Array,
    num_draws: jax.Array,
    max_draws: int,
) -> jax.Array:
    """Draws candidate frames with replacement; returns how often each frame was drawn.

    A draw is a rank among a row's candidates. With the candidates [1, 0, 1, 1], drawing the ranks
    1, 1 and 2 gives [0, 0, 2, 1].

    Args:
        key: random key.
        candidates: ``[batch, frames]``, true at the frames to draw from.
        num_candidates: ``[batch]``, their number in each row.
        num_draws: ``[batch]``, the draws of each row.
        max_draws: a static upper bound of `num_draws`.
    """
    batch, num_frames = candidates.shape
    # Shapes must be static: every row makes `max_draws` draws, and uses its first `num_draws`.
    uniforms = draw_uniform(key, (batch, max_draws))
    drawn_ranks = jnp.floor(uniforms * num_candidates[:, None])
    drawn_ranks = jnp.minimum(drawn_ranks, num_candidates[:, None] - 1)  # in case of rounding up
    is_used = jnp.arange(max_draws)[None] < num_draws[:, None]
    # A histogram of each row's ranks; `per_example` is a `vmap` over the batch.
    zeros = jnp.zeros(num_frames, jnp.int32)
    draws_by_rank = per_example(
        lambda ranks, used: zeros.at[ranks].add(used), drawn_ranks.astype(jnp.int32), is_used
    )
    rank_of_frame = jnp.maximum(jnp.cumsum(candidates, axis=1) - 1, 0)
    return jnp.where(candidates, jnp.take_along_axis(draws_by_rank, rank_of_frame, axis=1), 0)


def _counts(fraction: float, num_frames: int) -> np.ndarray:
    """Tabulates ``fraction * length``, rounded half up, for each length from 0 to `num_frames`.

    An entry is the number of frames to draw from a recording of that length, and the last entry
    sizes the output. On the device, float32 rounding could give a count that exceeds that size.
    """
    return np.floor(fraction * np.arange(num_frames + 1) + 0.5).astype(np.int32)


def _mark_runs(starts: jax.Array, runs: jax.Array) -> jax.Array:
    """Returns the mask of the frames that lie in any run; all arrays are ``[batch, frames]``.

    A run of ``runs[t]`` frames begins wherever ``starts[t] > 0``. The starts [0, 1, 0, 0] with runs
    of 2 frames give the mask [0, 1, 1, 0].
    """
    frames = jnp.arange(starts.shape[1])[None]
    ends = jnp.where(starts > 0, frames + runs, 0)
    farthest_end = jax.lax.cummax(ends, axis=1)  # of the runs that have begun by each frame
    return frames < farthest_end


def _gather(features: jax.Array, repeats: jax.Array, size: int) -> tuple[jax.Array, jax.Array]:
    """Builds `size` output frames and their paddings; input frame t fills ``repeats[t]`` slots.

    The first slot holds the frame and the others zeros; a frame with no slot is dropped. The frames
    [a, b, c] with `repeats` [2, 0, 1] and `size` 4 give [a, 0, c, 0], with paddings [0, 0, 0, 1].
    `features` are ``[batch, frames, channels]``, and `repeats` ``[batch, frames]``.
    """
    ends = jnp.cumsum(repeats, axis=1)
    slots = jnp.arange(size)
    # Each slot belongs to the first input frame whose slots end after it.
    sources = jax.vmap(partial(jnp.searchsorted, v=slots, side="right"))(ends)
    sources = jnp.minimum(sources, features.shape[1] - 1)  # beyond the end: padding
    first_slots = ends - repeats
    is_first_slot = jnp.take_along_axis(first_slots, sources, axis=1) == slots[None]
    valid = slots[None] < ends[:, -1:]
    taken = jnp.take_along_axis(features, sources[:, :, None], axis=1)
    result = jnp.where((is_first_slot & valid)[:, :, None], taken, 0)
    # Not in half precision, in which a caller's sum of paddings would miscount the frames.
    return result, (~valid).astype(trees.wide_dtype(features))


def _check(fraction: float, run: int, name: str) -> None:
    """Raises for a fraction or a run length out of range; `name` is "drop" or "insert"."""
    if not 0 <= fraction <= 1:
        raise ValueError(f"`{name}_fraction` must be in [0, 1], got {fraction}.")
    if run < 0:
        raise ValueError(f"`{name}_run` must be at least 0, got {run}; 0 turns it off.")
