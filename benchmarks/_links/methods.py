"""The contenders and their settings."""

from typing import Literal, NamedTuple

from ...core.learners_config import CompressionConfig, LearnersConfig, Scheme
from . import task


class Method(NamedTuple):
    """A way to train on several learners."""

    title: str
    engine: Literal["jax", "ray", "torch"] = "jax"
    learners: LearnersConfig = LearnersConfig(algorithm="ssgd")
    compression: CompressionConfig = CompressionConfig()
    hook: Literal["none", "float16", "power_sgd"] = "none"  # of PyTorch's DDP
    rank: int = 4  # of that PowerSGD
    peak: float = task.PEAK  # learning rate
    learns_as: str = ""  # the method that computes the same, up to rounding
    dense_steps: int = 0  # to begin with, or for the mean of the learners at the end


def _local(steps: int) -> LearnersConfig:
    return LearnersConfig(
        algorithm="ssgd", local_steps=steps, outer_learning_rate=1.0, outer_momentum=0.0
    )


def _compressed(scheme: Scheme, rate: float) -> CompressionConfig:
    return CompressionConfig(scheme, rate, dense_steps=0.0)


METHODS = {
    "dense": Method("dense"),
    "gossip": Method(
        "gossip", learners=LearnersConfig(topology="one_peer_exponential"), dense_steps=1
    ),
    "asynchronous": Method(
        "asynchronous gossip", "ray", LearnersConfig(engine="ray"), dense_steps=1
    ),
    "scalecom": Method("ScaleCom", compression=_compressed("scalecom", 8)),
    "power_sgd": Method("PowerSGD", compression=_compressed("power_sgd", 100)),
    "local": Method("local steps", learners=_local(16)),
    "local_power_sgd": Method(
        "local steps, PowerSGD", learners=_local(8), compression=_compressed("power_sgd", 32)
    ),
    "ddp": Method("PyTorch DDP", "torch", learns_as="dense"),
    "ddp_float16": Method("PyTorch DDP, float16", "torch", hook="float16", learns_as="dense"),
    # With error feedback PyTorch allows no fewer dense steps.
    "ddp_power_sgd": Method("PyTorch DDP, PowerSGD", "torch", hook="power_sgd", dense_steps=2),
    "torch_local": Method("PyTorch local SGD", "torch", _local(16), learns_as="local"),
}
