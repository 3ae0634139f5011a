"""Pretrained ResNets of timm, whose layers have the names of those in `models`."""

import dataclasses
import json
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ..core.learners_config import LearnersConfig
from ..core.models import model_files
from ..core.runs import run_folder
from . import models, scales
from .config import (
    STAGES,
    Changes,
    DataConfig,
    NetworkConfig,
    NetworkName,
    OptimizerConfig,
    PolicyName,
    VisionConfig,
)
from .models.torch_weights import from_torch
from .scales import Scale

HEAD = "fc"  # the last layer
_NETWORKS: dict[str, NetworkName] = {  # by timm's names of architectures
    "resnet18": "resnet18_imagenet",
    "resnet50": "resnet50",
    "resnext50_32x4d": "resnext50",
}


class Checkpoint(NamedTuple):
    """A model of timm, whose weights are not read yet."""

    files: model_files.ModelFiles
    network: NetworkName
    scale: Scale


def default_config(name: str, quantize: PolicyName | None = None) -> VisionConfig:
    """Makes the configuration that fine-tunes a model on some hundreds of images.

    The values were chosen on development images of CIFAR-10; see docs/experiments/large_batches.md.

    Args:
        name: of a ResNet of timm on the hub, or its folder.
        quantize: the policy of quantization-aware training, which trains all layers, and longer.
    """
    network = NetworkConfig(open_checkpoint(name).network, pretrained=name, frozen_stages=3)
    config = VisionConfig(
        data=DataConfig(size=160, batch_size=32, changes=Changes(padding=0)),
        network=network,
        optimizer=OptimizerConfig(
            name="adamw",
            steps=20,
            learning_rate=2e-4,
            schedule="cosine",
            warmup=0.1,
        ),
        learners=LearnersConfig(number=1, engine="auto"),
        statistics_images=0,
        log_every=5,
    )
    if quantize is None:
        return config
    return dataclasses.replace(
        config,
        network=dataclasses.replace(network, quantize=quantize, frozen_stages=0),
        # Not tuned: ten times the steps, at a rate that can move a weight to another code.
        optimizer=dataclasses.replace(config.optimizer, steps=200, learning_rate=1e-3),
        statistics_images=320,
    )


def open_checkpoint(name: str) -> Checkpoint:
    """Finds a model on the hub or in a folder; raises a ValueError if it is of another kind."""
    files = model_files.open_model(name)
    settings = files.read_json("config.json")
    architecture, inputs = settings.get("architecture"), settings.get("pretrained_cfg", {})
    # `model_args` may change strides and activations, which the shapes of weights do not show.
    is_known = architecture in _NETWORKS and not settings.get("model_args")
    if not is_known or not {"mean", "std"} <= inputs.keys():
        raise ValueError(
            f"`--model` must be timm's plain {', '.join(_NETWORKS)} with its config.json, got "
            f"{name}; take timm/resnet18.a1_in1k, for instance."
        )
    scale = Scale(tuple(inputs["mean"]), tuple(inputs["std"]))
    return Checkpoint(files, _NETWORKS[settings["architecture"]], scale)


def read_variables(checkpoint: Checkpoint, network: NetworkName) -> dict[str, Any]:
    """Reads "params", without the last layer, and "batch_stats" for a network of `models`."""
    name = checkpoint.files.name
    if network != checkpoint.network:
        raise ValueError(
            f"`network.name` must be {checkpoint.network} for {name}, got {network}; leave it out."
        )
    images = jax.ShapeDtypeStruct((1, 32, 32, 3), "float32")
    shapes = jax.eval_shape(models.create(network).init, jax.random.key(0), images)
    params = {layer: x for layer, x in shapes["params"].items() if layer != HEAD}
    tensors = checkpoint.files.read_tensors()
    state = {key: x for key, x in tensors.items() if not key.startswith(f"{HEAD}.")}
    try:
        return from_torch(state, {**shapes, "params": params})
    except ValueError as error:
        raise ValueError(f"{name}: has other weights than its config.json says. {error}") from None


def embed(checkpoint: Checkpoint, variables: dict[str, Any], pixels: np.ndarray) -> np.ndarray:
    """Computes the inputs of the last layer for uint8 ``[images, height, width, 3]``."""
    inputs = scales.normalize(pixels, checkpoint.scale.mean, checkpoint.scale.std)
    return np.asarray(_pool_features(models.create(checkpoint.network), variables, inputs))


@jax.jit(static_argnums=0)
def _pool_features(network: Any, variables: Any, images: jax.Array) -> jax.Array:
    return network.apply(variables, images, stop=STAGES).mean((1, 2))


def note_revision(checkpoint: Checkpoint, folder: Path) -> None:
    """Records the weights that a run starts from, and refuses to resume it with others."""
    revisions = checkpoint.files.describe_revisions()
    noted = json.loads((folder / "versions.json").read_text(encoding="utf-8"))
    if any(noted.get(name, revision) != revision for name, revision in revisions.items()):
        raise ValueError(
            f"{checkpoint.files.name}: has changed since the run in {folder} began; train anew in "
            "another folder with --run."
        )
    run_folder.note_revisions(folder, revisions)
