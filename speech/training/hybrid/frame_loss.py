"""Training of an acoustic model on frame targets.

    L = - sum_t log p(s_t | x) / T,    over the frames that have a target,

of whole recordings, or of chunks treated as separate utterances, which allows many more rows per
batch (21 frames in arXiv:2110.11199). Fine-tuning may add lattice-free MMI, see `sequence_loss`.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ....core.quantization.in_layers.sites import quantize_variables
from ....core.training import runner
from ....core.training.readers import count_readers
from ...config.hybrid import HybridRun
from ...corpora.corpus import Utterances
from ...networks import acoustic
from ...networks.acoustic import Network
from ...networks.acoustic_model import unroll
from ...networks.calibration import clip_metrics
from ...networks.whisper import lowest_layers
from .. import loader, recipe
from ..frame_targets import NO_TARGET
from ..perturbation import augmented_features
from .hybrid_targets import Targets
from .phone_graph import PhoneGraph
from .sequence_loss import mmi_loss


class Rivals(NamedTuple):
    """The denominator graph of MMI, with the state priors."""

    graph: PhoneGraph
    log_priors: np.ndarray  # [pdfs]


def fit(
    config: HybridRun,
    model: Network,
    variables: Any,
    utterances: Utterances,
    targets: Targets,
    folder: Path,
    *,
    num_steps: int,
    stage: int = 0,
    rivals: Rivals | None = None,
) -> Any:
    """Trains, or resumes an interrupted stage.

    Args:
        config: the run.
        model: the network.
        variables: "params" that all learners start from, and "clips" where it has a policy.
        utterances: the recordings.
        targets: of their frames.
        folder: for checkpoints and metrics.
        num_steps: steps of the one-cycle schedule.
        stage: offsets the seed.
        rivals: the denominator graph, for `config.mmi`.

    Returns:
        The variables, averaged over the learners, in float.

    Raises:
        FloatingPointError: if training diverged.
    """
    steps = dataclasses.replace(config.optimizer, steps=num_steps)
    config = dataclasses.replace(config, optimizer=steps, seed=config.seed + stage)
    fixed = lowest_layers(config.frozen_layers) if config.frozen_layers else []
    # Frozen weights are quantized once, and not in every step.
    quantize = jax.jit(functools.partial(quantize_variables, model.policy))
    frozen = _select(quantize(variables), lambda layer: layer in fixed) if fixed else None
    batches = training_batches(config, utterances, targets, by_learner=config.learners.asynchronous)
    task = recipe.make_task(
        config,
        loss=loss_function(config, model, rivals, frozen),
        params=_select(variables, lambda layer: layer not in fixed),
        batches=batches,
        varying_shapes=len(config.data.buckets) > 1,
    )
    return _merge(variables, runner.train(task, config, folder, keep=1).model.params)


def _select(variables: Any, keeps: Callable[[str], bool]) -> dict[str, Any]:
    """The variables of the layers whose name `keeps` accepts, in every collection."""
    return {
        collection: {layer: x for layer, x in layers.items() if keeps(layer)}
        for collection, layers in variables.items()
    }


def _merge(variables: Any, others: Any) -> dict[str, Any]:
    """`variables` with the layers of `others` added or replaced, in every collection."""
    return {name: layers | others.get(name, {}) for name, layers in variables.items()}


def training_batches(
    config: HybridRun, utterances: Utterances, targets: Targets, *, by_learner: bool = False
) -> Any:
    """The endless batches of a run; with `by_learner`, as ``(learner, step) -> batch``."""
    options = _options(config, targets)
    options["num_learners"] = config.learners.number
    if by_learner:
        return loader.shards(utterances, None, **options)
    readers = count_readers(config.learners.readers)
    return loader.batches(utterances, None, num_threads=readers, **options)


def one_epoch(
    config: HybridRun, utterances: Utterances, targets: Targets
) -> Iterator[loader.Batch]:
    """Batches with every recording that has targets, without the axis of learners."""
    return loader.batches(
        utterances, None, num_epochs=1, num_threads=0, **_options(config, targets)
    )


def _options(config: HybridRun, targets: Targets) -> dict[str, Any]:
    """The keyword arguments that all batches of a run pass to `loader`."""
    return {
        "targets": targets,
        "sample_rate": config.data.sample_rate,
        "buckets": config.data.buckets,
        "speed": config.data.speed,
        "seed": config.seed,
    }


def loss_function(
    config: HybridRun,
    model: Network,
    rivals: Rivals | None = None,
    frozen: dict[str, Any] | None = None,
) -> Callable[..., Any]:
    """``loss(variables, batch, key)``: mean cross-entropy of the frames that have a target.

    Args:
        config: the run.
        model: the network; with a policy the metrics include the clips.
        rivals: the denominator graph, for `config.mmi`.
        frozen: variables of the other layers, as they are to be used; all learners share them.

    Returns:
        The loss, with a batch as `loader` describes, without the axis of learners.
    """
    apply: Callable[..., Any] = model.apply
    speech, front_end = config.speech, acoustic.front_end(model.config)

    def loss(variables: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        feature_key, dropout_key = jax.random.split(key)
        inputs, paddings = augmented_features(speech, batch, feature_key, front_end)
        targets = jnp.where(batch["target_paddings"], NO_TARGET, batch["targets"])
        targets = targets[:, : inputs.shape[1]]
        if 0 < config.unroll < inputs.shape[1]:
            targets = unroll(targets + 1, config.unroll) - 1  # filled with no target
            paddings = 1 - unroll(1 - paddings, config.unroll)
            inputs = unroll(inputs, config.unroll)
        options = {"deterministic": False, "rngs": {"dropout": dropout_key}}
        logits = apply(_merge(variables, frozen or {}), inputs, paddings, **options)
        valid = (targets != NO_TARGET) & (paddings == 0)
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, jnp.maximum(targets, 0))
        number = jnp.maximum(jnp.sum(valid), 1)
        wrong = jnp.sum((jnp.argmax(logits, axis=-1) != targets) & valid) / number
        metrics = {"frame_error": wrong} | clip_metrics(variables)
        entropy = jnp.sum(losses, where=valid) / number
        if not config.mmi:
            return entropy, metrics
        assert rivals is not None
        likelihoods = logits - jnp.expand_dims(rivals.log_priors, (0, 1))
        targets = jnp.where(valid, targets, NO_TARGET)
        mmi = mmi_loss(rivals.graph, likelihoods, targets, scale=config.mmi_scale)
        metrics |= {"cross_entropy": entropy, "mmi": mmi}
        return (1 - config.mmi) * entropy + config.mmi * mmi, metrics

    return loss
