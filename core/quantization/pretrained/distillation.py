"""Distills a float network into its quantized version, on unlabeled inputs.

Forward passes use the deployed native kernels, with straight-through gradients. Only continuous
parameters train: output scales, input smoothing factors, and the parameters left in float. Codes
are frozen, so size and speed do not change, and a few batches do not overfit.

References:
    A. Fasoli et al., "Accelerating Inference and Language Model Fusion of Recurrent Neural Network
        Transducers via End-to-End 4-bit Quantization", 2022, arXiv:2206.07882.
    M. Chen et al., "EfficientQAT", 2024, arXiv:2407.11062 (training scales alone).
"""

import dataclasses
import functools
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...jax_tools.trees import named_leaves
from ...learners_config import CompressionConfig, LearnersConfig
from ...runs import folder_lock
from ...runs.data_digest import digest
from ...training import distribute, runner
from ...training.numbered_batches import NumberedBatches
from .._tracing.candidates import Batch
from .._tracing.stored import is_stored
from .._tracing.trainable import apply_gains, no_gains
from ..packed.network import PretrainedNetwork, deployed
from . import _divergence
from .post_training import check_params, split_batches

_VALIDATIONS = 4  # in one run
_MOST_HELD_OUT = 8  # batches that are validated on; the other held-out ones are trained on


@dataclasses.dataclass(frozen=True)
class _Config:
    steps: int
    learning_rate: float
    learners: LearnersConfig
    compression: CompressionConfig
    seed: int
    log_every: int
    checkpoint_every: int


@folder_lock.holding("run")
def distill(
    small: PretrainedNetwork,
    params: Any,
    batches: Iterable[Any],
    run: str | os.PathLike[str],
    *,
    steps: int | None = None,
    learning_rate: float = 3e-4,
    learners: LearnersConfig | None = None,
    compression: CompressionConfig | None = None,
    seed: int = 0,
    show_progress: bool = True,
) -> PretrainedNetwork:
    """Fine-tunes a quantized network to match the outputs of the original float network.

    Distillation trains the scales and the parameters left in float; the quantized values stay
    frozen. To resume an interrupted run, repeat the call with the same arguments.

    Args:
        small: the quantized network returned by `quantize_pretrained`.
        params: the float parameters that were passed to `quantize_pretrained`.
        batches: input batches in the same form as for `quantize_pretrained`; more data is better.
            The last batches are held out for validation.
        run: a directory for checkpoints and metrics.
        steps: the number of training steps, each with one batch per replica. Defaults to one epoch.
        learning_rate: Adam's peak learning rate, relative to the magnitude of each parameter.
        learners: the number of data-parallel replicas and their averaging algorithm. Defaults to
            one replica.
        compression: the gradient compression settings. Defaults to no compression.
        seed: the random seed for the batch order.
        show_progress: whether to print progress and the final report to standard error.

    Returns:
        The network whose outputs diverge least from the float network's on the held-out batches. If
        training did not reduce the divergence, it has the parameters of `small`.

    Raises:
        ValueError: if `params` belongs to a different network, or `run` contains a different run.

    Example:
        >>> apply = lambda params, x: x @ params["kernel"]
        >>> params = {"kernel": jax.random.normal(jax.random.key(0), (64, 32))}
        >>> batches = list(jax.random.normal(jax.random.key(1), (10, 32, 64)))
        >>> small = gossamer.quantize_pretrained(apply, params, batches)
        >>> better = gossamer.distill(small, params, batches, "runs/distilled")
    """
    training, held_out = split_batches(batches)
    training, held_out = training + held_out[:-_MOST_HELD_OUT], held_out[-_MOST_HELD_OUT:]
    params, logits = jax.tree.map(jnp.asarray, check_params(params)), small.report.logits
    _check_same(small.params, params)
    learners = learners or LearnersConfig(number=1, algorithm="ssgd")
    steps = max(1, len(training) // max(learners.number, 1)) if steps is None else steps
    if steps < 1 or not learning_rate > 0:
        raise ValueError(
            f"`steps` and `learning_rate` must be positive, got steps={steps} and "
            f"learning_rate={learning_rate}."
        )
    validate_every = -(-steps // _VALIDATIONS)
    config = _Config(
        steps,
        learning_rate,
        learners,
        compression or CompressionConfig(),
        seed,
        min(10, validate_every),
        min(50, validate_every),
    )
    runner.check_run(config, os.fspath(run))
    parts = {
        "batches": training + held_out,
        "quantized parameters": small.params,
        "parameters": params,
    }
    arrays = {name: map(np.asarray, jax.tree.leaves(part)) for name, part in parts.items()}
    folder = runner.open_run(config, os.fspath(run), digest(arrays))

    def loss(changes: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        # Behind the barrier, XLA does not unpack constant codes while it compiles.
        changed = _apply_changes(jax.lax.optimization_barrier(small.params), changes)
        inputs, exact = batch
        rounded = _divergence.compared(small.apply(changed, *inputs), logits=logits)
        return _divergence.divergence(exact, rounded, logits=logits), {}

    def schedule(factor: float = 1.0) -> optax.Schedule:
        return optax.warmup_cosine_decay_schedule(0.0, factor * learning_rate, steps // 20, steps)

    compare, change = (
        _compare_with_float(small.function, params, logits=logits),
        jax.jit(_apply_changes),
    )
    task = runner.Task(
        loss=loss,
        params=_no_changes(small.params),
        optimizer=distribute.learner_optimizer(
            lambda rate, optimizers=optax: optimizers.adam(rate()),
            schedule,
            learners,
            config.compression,
            num_steps=steps,
        ),
        schedule=schedule(),
        batches=_TaughtBatches(small.function, params, training, config, logits=logits),
        num_steps=steps,
        validate=lambda model: {
            "divergence": compare(change(small.params, model.params), held_out)
        },
        validate_every=validate_every,
        best_metric="divergence",
        curvature=False,
    )
    changes = runner.train(task, config, folder, show_progress=show_progress).model.params
    trained = change(small.params, changes)
    before, after = compare(small.params, held_out), compare(trained, held_out)
    divergence, best = (after, trained) if after < before else (before, small.params)
    report = dataclasses.replace(small.report, divergence=divergence)
    if show_progress:
        runner.console().out(f"{report}, from {before:.3g}", highlight=False)
    return PretrainedNetwork(small.function, best, report)


class _TaughtBatches(NumberedBatches):
    """Batches with the outputs of the float network; those of one step have one shape."""

    def __init__(
        self,
        apply: Callable[..., Any],
        params: Any,
        batches: Sequence[Batch],
        config: _Config,
        *,
        logits: bool,
    ):
        self._teach = functools.partial(jax.jit(_teacher(apply, logits=logits)), params)
        self._seed, self._learners, self._by_shape = config.seed, config.learners.number, {}
        for batch in batches:
            self._by_shape.setdefault(str(jax.tree.map(np.shape, batch)), []).append(batch)

    def load(self, number: int) -> Any:
        """See `NumberedBatches.load`."""
        shapes = [*self._by_shape.values()]
        # The steps of an epoch are numbered shape after shape, and taken in a random order.
        ends = np.cumsum([-(-len(batches) // self._learners) for batches in shapes])
        epoch, position = divmod(number, int(ends[-1]))
        step = np.random.default_rng([self._seed, epoch]).permutation(ends[-1])[position]
        shape = int(np.searchsorted(ends, step, side="right"))
        batches = shapes[shape]
        order = np.random.default_rng([self._seed, epoch, shape + 1]).permutation(len(batches))
        places = (ends[shape] - 1 - step) * self._learners + np.arange(self._learners)
        chosen = [batches[index] for index in order[places % len(order)]]  # one for each learner
        taught = [(batch, self._teach(batch)) for batch in chosen]
        return jax.tree.map(lambda *rows: jnp.stack(rows), *taught)


def _compare_with_float(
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


def _teacher(apply: Callable[..., Any], *, logits: bool) -> Callable[..., list[jax.Array]]:
    return lambda params, batch: _divergence.compared(apply(params, *batch), logits=logits)


def _check_same(small: Any, params: Any) -> None:
    """Refuses float parameters whose names or shapes are not those of the quantized ones."""
    ours, theirs = (
        {(name, x.shape) for name, x in named_leaves(tree, is_stored)} for tree in (small, params)
    )
    if differing := sorted({name for name, _ in ours ^ theirs}):
        names = ", ".join(differing)[:200]
        raise ValueError(
            f"the float `params` must be those that were quantized, but differ in {names} (by name "
            "or shape). Pass the same parameters that you passed to `quantize_pretrained`."
        )


def _no_changes(small: Any) -> list[dict[str, jax.Array]]:
    """Zero updates for the trainable arrays of each parameter."""

    def zeros(leaf: Any) -> dict[str, jax.Array]:
        if is_stored(leaf):
            return no_gains(leaf)
        is_float = jnp.issubdtype(leaf.dtype, jnp.floating)
        return {"numbers": jnp.zeros(leaf.shape, jnp.float32)} if is_float else {}

    return [*map(zeros, jax.tree.leaves(small, is_stored))]


def _apply_changes(small: Any, changes: Sequence[dict[str, jax.Array]]) -> Any:
    """Applies relative updates, so that one learning rate suits parameters of any magnitude."""

    def change(leaf: Any, by: dict[str, jax.Array]) -> Any:
        if "numbers" in by:
            size = jnp.abs(leaf.astype(jnp.float32))
            size = jnp.where(jnp.isfinite(size), size, 0)  # infinite mask values stay fixed
            return (leaf + by["numbers"] * size).astype(leaf.dtype)
        return apply_gains(leaf, by) if is_stored(leaf) else leaf

    leaves, tree = jax.tree.flatten(small, is_stored)
    return tree.unflatten(map(change, leaves, changes))
