"""Averages the last or the best few checkpoints of `fit`, as speech and translation recipes do.

    x = (x_1 + ... + x_n) / n,    where x_i is the mean of the replicas in checkpoint i

The checkpoints are read one at a time, and summed on the host. Under quantization-aware training
they hold the float weights, so the mean is quantized once, when it is used or saved.

References:
    A. Vaswani et al., "Attention Is All You Need", 2017, arXiv:1706.03762, section 6.1.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .. import learners
from ..jax_tools import global_arrays, paths
from ..mesh_nodes.mean_weights import mean_model
from ..mesh_nodes.state import find_roots
from ..runs import checkpoint
from .loop import BEST_STEPS
from .step import TrainState


def average_checkpoints[State](
    run_folder: str | os.PathLike[str],
    template: State,
    *,
    last: int | None = None,
    best: int | None = None,
    steps: Sequence[int] | None = None,
) -> State:
    """Returns the mean of some checkpoints of `fit`, and of the replicas in them.

    Pass one of `last`, `best` and `steps`. The run may still be training. With several processes,
    all must call this.

    Args:
        run_folder: the folder given to `fit`.
        template: the state given to `fit`, or the one that it returned.
        last: the number of newest checkpoints; at most the `keep` of `fit`.
        best: the number of best states by its `best_metric`; at most its `keep_best`.
        steps: the steps of the checkpoints; a single step loads that checkpoint.

    Returns:
        A state like `template`. Only a `TrainState` is also averaged over its replicas or nodes,
        and has no replica axis. Its `params` and `statistics` are the model to evaluate and save,
        also under `quantize`. After `straight_through`, use ``pack_model(tx, state.opt_state)``,
        which quantizes the mean of the float weights. Counters and random keys are those of the
        newest checkpoint.

    Raises:
        ValueError: if the run has not kept these checkpoints, or one is damaged.

    Example:
        >>> from gossamer.core import training
        >>> loss = lambda weight, batch, key: (-weight, {})  # Each step adds 1.
        >>> optimizer = optax.sgd(1.0)
        >>> step = jax.jit(gossamer.train_step(loss, optimizer))
        >>> state = gossamer.init_state(jnp.zeros(()), optimizer, jax.random.key(0))
        >>> state = training.fit(step, state, iter(np.ones((6, 1))), run_folder="runs/six",
        ...                      num_steps=6, checkpoint_every=2, log_every=2, keep=3)
        >>> float(training.average_checkpoints("runs/six", state, last=3).params)
        4.0
    """
    folder, chosen = _choose(Path(run_folder), template, last, best, steps)
    sums: dict[int, np.ndarray] = {}  # by the position of each leaf that holds floats
    state: Any = None
    for step in chosen:
        del state  # frees the devices for the next one
        state = _read(folder, template, step)
        for position, leaf in enumerate(jax.tree.leaves(state)):
            if jnp.issubdtype(leaf.dtype, jnp.inexact):
                # In float64, an array that never changes, such as a mask, keeps its exact values.
                wide = np.complex128 if jnp.iscomplexobj(leaf) else np.float64
                sums[position] = sums.get(position, 0) + global_arrays.gather(leaf).astype(wide)

    leaves, structure = jax.tree.flatten(state)
    for position, total in sums.items():
        newest = leaves[position]
        mean = np.asarray(total / len(chosen)).astype(newest.dtype)
        leaves[position] = checkpoint.to_device(mean, like=newest)
    return structure.unflatten(leaves)


def _read(folder: Path, template: Any, step: int) -> Any:
    """Returns the state of one step, averaged over its replicas if it has any."""
    restored = checkpoint.restore(folder, template, step=step)
    assert restored is not None  # A missing step raises.
    _, state, _ = restored
    if not isinstance(state, TrainState):
        return state
    if find_roots(paths.arrays(state.opt_state)):  # `across_nodes` keeps the nodes' weights there.
        return state._replace(params=mean_model(state.params, state.opt_state))
    return learners.average(state) if state.step.ndim > 0 else state


def _choose(
    run: Path, template: Any, last: int | None, best: int | None, steps: Sequence[int] | None
) -> tuple[Path, list[int]]:
    """Returns the subfolder of the checkpoints that were asked for, and their ascending steps."""
    if sum(choice is not None for choice in (last, best, steps)) != 1:
        raise ValueError(
            f"pass one of `last`, `best` and `steps`, such as `last=5`, got {last}, {best} and "
            f"{steps}."
        )
    folder = run / "checkpoints"
    saved = checkpoint.steps(folder)
    if not saved and not checkpoint.steps(run / "best"):
        raise ValueError(f"`run_folder` must be a folder of `fit`, but {run} has no checkpoint.")
    if last is not None:
        _check_count("last", last, saved, remedy=f"`keep={last}`")
        return folder, saved[-last:]
    if best is not None:
        ranked = _rank_best(run / "best", template)
        _check_count("best", best, ranked, remedy=f"`best_metric` and `keep_best={best}`")
        return run / "best", sorted(ranked[:best])
    assert steps is not None
    if len(steps) == 0 or not set(steps) <= set(saved):
        raise ValueError(
            f"`steps` must be some of the steps {saved} saved in {folder}, got {list(steps)}; "
            "raise the `keep` of `fit` to have more of them."
        )
    return folder, sorted(set(steps))


def _rank_best(folder: Path, template: Any) -> list[int]:
    """Lists the steps in a run's folder "best", from the best one on."""
    restored = checkpoint.restore(folder, template)
    if restored is None:
        return []
    newest, _, measured = restored
    saved = checkpoint.steps(folder)
    # A run that keeps a single state stores no order.
    return [step for step in measured.get(BEST_STEPS, [newest]) if step in saved]


def _check_count(name: str, count: int, kept: list[int], *, remedy: str) -> None:
    if count < 1:
        raise ValueError(f"`{name}` must be at least 1, got {count}.")
    if count > len(kept):
        raise ValueError(
            f"`{name}` must be at most {len(kept)}, since the run has kept the steps {kept}, got "
            f"{count}; for more, pass {remedy} to `fit`, and save or validate that often."
        )
