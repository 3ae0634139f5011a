"""From a network in float to one in four bits: calibration, then quantization-aware training.

The float network takes the same further steps, so that these alone explain no difference.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from ...core.quantization.sites import WEIGHTS
from ...core.training.step import Loss
from ...speech.config.run import PolicyName
from ...speech.networks.calibration import calibrate
from . import training
from .training import Batch, Buckets
from .transducers import Transducers, loss_of

POLICIES: dict[str, PolicyName | None] = {
    "float": None,
    "naive": "int4_max",  # every clip is a maximum
    "tailored": "int4_paper",  # SAWB+ for weights, PACT+ or a fixed clip for activations
}
RATE = 2e-3  # a fifth of that of the first training, for all three


def with_clips(network: Any, floats: dict[str, Any], batches: list[Batch]) -> dict[str, Any]:
    """Returns a network's variables under its policy, with clips from a float pass over batches."""
    if network.policy is None:
        return floats
    names = [name for name in ("features", "paddings", "labels") if name in batches[0]]
    # `calibrate` knows arrays with frames under this name.
    renamed = ({"frames" if x == "features" else x: batch[x] for x in names} for batch in batches)

    def inputs(batch: Batch) -> tuple[Any, ...]:
        return batch["frames"], *(batch[name] for name in names[1:])

    return floats | {"clips": calibrate(network, floats["params"], renamed, inputs)}


def retrain(
    network: Any,
    make_loss: Callable[[Any], Loss],
    floats: dict[str, Any],
    buckets: Buckets,
    rows: np.ndarray,
    epochs: int,
    seed: int,
) -> dict[str, Any]:
    """Returns the variables when "calibrated" and when "retrained", and the "step_seconds"."""
    calibrated = with_clips(network, floats, buckets.batches(rows))
    batches = buckets.epochs(rows, epochs, seed)
    retrained, seconds = training.train(make_loss(network), calibrated, *batches, RATE, seed)
    return {"calibrated": calibrated, "retrained": retrained, "step_seconds": np.array(seconds)}


def retrain_transducer(study: Transducers, system: str, fold: int) -> dict[str, Any]:
    """Applies `retrain` to a fold's baseline, under one of the `POLICIES`."""

    def compute() -> dict[str, Any]:
        floats, rows = study.variables(study.baseline, fold), study.folds[fold].train
        network, epochs = study.network(POLICIES[system]), study.plan.retraining_epochs
        return retrain(network, loss_of, floats, study.buckets, rows, epochs, fold)

    return study.trials.arrays(("retrained", system, fold), compute)


def completed(variables: dict[str, Any]) -> dict[str, Any]:
    """Restores the empty branch for the clips of weights, which a stored file does not keep."""
    if "clips" not in variables:
        return variables
    return variables | {"clips": {WEIGHTS: {}} | variables["clips"]}
