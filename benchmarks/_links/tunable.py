"""Optimizers with three hyperparameters each, and the one search that tunes them all."""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ...core.gossip.local_sgd import local_steps
from ...core.gradient_compression.diloco_recipe import diloco
from ...core.gradient_compression.local_muon import count_local_steps, muloco
from ...core.gradient_compression.optimizers import sparse_adamw

AXIS = "node"
ROUND = count_local_steps(100)  # steps
EMBEDDING_GAIN = 3  # the best `gain` of dense AdamW on the Transformers
_ADAM: dict[str, Any] = {"b2": 0.98, "eps": 1e-9}


class Hyperparameters(NamedTuple):
    """Positive numbers, each of which a search may double or halve."""

    learning_rate: float  # at its peak
    weight_decay: float
    # In dense training, the learning rate of embeddings and vectors over that of hidden matrices.
    # In local steps, 1 / (1 - outer momentum).
    gain: float

    def __str__(self) -> str:
        return " ".join(f"{value:g}" for value in self)


class Method(NamedTuple):
    """An optimizer, and where its search begins."""

    title: str
    optimizer: Callable[..., Any]  # of a schedule, a decay, a gain, and perhaps `sync_every`
    start: Hyperparameters
    is_dense: bool = False  # whether it takes the mean gradient of all nodes
    gradient_dtype: Any = jnp.float32  # in which a dense method's nodes send their gradients

    def build(self, values: Hyperparameters, num_steps: Any) -> optax.GradientTransformation:
        """Builds the optimizer of one node; all numbers may be traced."""
        schedule = _triangle(values.learning_rate, num_steps)
        optimizer = self.optimizer(schedule, values.weight_decay, values.gain)
        return optax.chain(optax.clip_by_global_norm(1.0), optimizer)

    @functools.cache  # noqa: B019  Methods live for good, and equal ones share compiled programs.
    def with_rounds(self, sync_every: int) -> "Method":
        """Returns the same method with another number of local steps in a round."""
        return self._replace(optimizer=functools.partial(self.optimizer, sync_every=sync_every))


def search(
    loss: Callable[[Hyperparameters], float], start: Hyperparameters, num_runs: int
) -> Hyperparameters:
    """Halves or doubles one value after another, until nothing helps or the runs are used up."""
    losses: dict[Hyperparameters, float] = {}

    def measured(values: Hyperparameters) -> float:
        is_valid = values.gain >= 1  # less would be a negative outer momentum
        if is_valid and values not in losses and len(losses) < num_runs:
            found = loss(values)
            losses[values] = found if math.isfinite(found) else math.inf
        return losses.get(values, math.inf)

    progress = dict.fromkeys(start._fields, 0.0)
    best, previous = start, None
    while best != previous:
        previous = best
        # A pass moves each value once, and the next begins with the values that helped most.
        for name in sorted(progress, key=lambda name: -progress[name]):
            loss_before = measured(best)
            for factor in 0.5, 2:
                candidate = best._replace(**{name: factor * getattr(best, name)})
                best = min(best, candidate, key=measured)
            progress[name] = loss_before - measured(best)
    return best


def _triangle(peak: float, num_steps: int) -> optax.Schedule:
    """A learning rate that rises for a tenth of the steps, and then falls to 0."""

    def schedule(step: Any) -> jax.Array:
        rise, fall = (step + 1) / (num_steps / 10 + 1), (num_steps - step) / (0.9 * num_steps)
        return peak * jnp.minimum(rise, fall)

    return schedule


def _label_hidden(hidden: Any, other: Any) -> Callable[[Any], Any]:
    """Tells hidden matrices from the other arrays, which get AdamW, as Muon's authors advise."""

    def label(path: Any, x: Any) -> Any:
        return hidden if x.ndim == 2 and path[0].key == "layers" else other

    return functools.partial(jax.tree.map_with_path, label)


def _adamw(schedule: optax.Schedule, decay: float, gain: float) -> Any:
    return optax.chain(
        optax.scale_by_adam(nesterov=True, **_ADAM),
        optax.masked(optax.scale(gain), _label_hidden(False, True)),
        optax.add_decayed_weights(decay),
        optax.scale_by_learning_rate(schedule),
    )


def _muon(schedule: optax.Schedule, decay: float, gain: float) -> Any:
    return optax.contrib.muon(
        schedule,
        weight_decay=decay,
        adam_b2=_ADAM["b2"],
        adam_learning_rate=lambda step: gain * jnp.asarray(schedule(step)),
        adam_weight_decay=decay / gain,
        muon_weight_dimension_numbers=_label_hidden(optax.contrib.MuonDimensionNumbers(), None),
        consistent_rms=0.2,
    )


def _diloco(schedule: optax.Schedule, decay: float, gain: float, **options: Any) -> Any:
    del gain  # It runs with its defaults.
    return diloco(schedule, weight_decay=decay, axis_name=AXIS, **options)


def _diloco_with_momentum(
    schedule: optax.Schedule, decay: float, gain: float, **options: Any
) -> Any:
    return _diloco(schedule, decay, gain, outer_momentum=1 - 1 / gain, **options)


def _local_adamw(
    schedule: optax.Schedule, decay: float, gain: float, *, outer_rate: float, sync_every: int
) -> Any:
    """DiLoCo as in its paper and in torchft: AdamW inside, and an exchange in float32."""
    inner = _adamw(schedule, decay, EMBEDDING_GAIN)
    outer: dict[str, Any] = {"learning_rate": outer_rate, "momentum": 1 - 1 / gain}
    return local_steps(inner, sync_every, lean=True, axis_name=AXIS, **outer)


def _sparse_adamw(schedule: optax.Schedule, decay: float, gain: float) -> Any:
    del gain
    return sparse_adamw(schedule, weight_decay=decay, axis_name=AXIS)


def _plain_adamw(schedule: optax.Schedule, decay: float, gain: float) -> Any:
    del gain  # One learning rate for all arrays, as is usual in fine-tuning.
    return optax.adamw(schedule, weight_decay=decay)


def _muloco(schedule: optax.Schedule, decay: float, gain: float, **options: Any) -> Any:
    options |= _ADAM | {"outer_momentum": 1 - 1 / gain, "axis_name": AXIS}
    return muloco(schedule, weight_decay=decay, **options)


def _variant(title: str, **options: Any) -> Method:
    return Method(title, functools.partial(_muloco, **options), Hyperparameters(0.008, 0.1, 5))


METHODS = {
    "dense_adamw": Method("dense AdamW", _adamw, Hyperparameters(0.008, 0.1, 3), is_dense=True),
    "dense_adamw_bfloat16": Method(
        "dense AdamW, bfloat16 gradients",
        _adamw,
        Hyperparameters(0.008, 0.1, 3),
        True,
        jnp.bfloat16,
    ),
    "dense_muon": Method("dense Muon", _muon, Hyperparameters(0.008, 0.1, 3), is_dense=True),
    "plain_adamw": Method("dense AdamW", _plain_adamw, Hyperparameters(0.008, 0.1, 1), True),
    "sparse_adamw": Method("sparse_adamw", _sparse_adamw, Hyperparameters(0.008, 0.1, 1)),
    "diloco": Method("diloco", _diloco, Hyperparameters(0.008, 0.1, 1)),
    "diloco_signs": Method(
        "diloco, bits=1", functools.partial(_diloco, bits=1), Hyperparameters(0.008, 0.1, 1)
    ),
    "diloco_adamw": Method(
        'diloco, inner="adamw"',
        functools.partial(_diloco, inner="adamw"),
        Hyperparameters(0.008, 0.1, 1),
    ),
    "diloco_fine_tuning": Method(
        'diloco, inner="adamw_fine_tuning"',
        functools.partial(_diloco, inner="adamw_fine_tuning"),
        Hyperparameters(0.008, 0.1, 1),
    ),
    "diloco_momentum": Method("diloco", _diloco_with_momentum, Hyperparameters(0.008, 0.1, 2.5)),
    "local_adamw": Method(
        "DiLoCo with AdamW",
        functools.partial(_local_adamw, outer_rate=1.0),
        Hyperparameters(0.016, 0.05, 2),
    ),
    "local_adamw_paper": Method(
        "DiLoCo with AdamW, and its paper's outer step",
        functools.partial(_local_adamw, outer_rate=0.7),
        Hyperparameters(0.016, 0.05, 10),
    ),
    "muloco": _variant("muloco", balanced=True),
    "muloco_defaults": _variant("muloco, defaults"),
}
