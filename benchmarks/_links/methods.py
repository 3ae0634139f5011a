"""The contenders and their settings."""

from typing import Literal, NamedTuple

from ...core.learners_config import CompressionConfig, LearnersConfig

LOCAL_STEPS = 16


class Method(NamedTuple):
    """A way to train on several learners."""

    title: str
    library: Literal["jax", "torch"] = "jax"
    learners: LearnersConfig = LearnersConfig(algorithm="ssgd")
    compression: CompressionConfig = CompressionConfig()
    hook: Literal["none", "float16", "power_sgd"] = "none"  # of PyTorch's DDP
    has_momentum: bool = True  # in AdamW
    is_alone: bool = False  # its learners take one mean, after the last step
    learns_as: str = ""  # the method that computes the same, up to rounding
    scored_with: int = 0  # learners whose runs stand for any number: only the mean gradient matters


_LOCAL = LearnersConfig(
    algorithm="ssgd", local_steps=LOCAL_STEPS, outer_learning_rate=1.0, outer_momentum=0.0
)
_GOSSIP = LearnersConfig(topology="one_peer_exponential")

METHODS = {
    "dense": Method("dense", scored_with=1),
    "sparse": Method("sparse_adamw", compression=CompressionConfig("sparse", 100)),
    "low_rank": Method(
        "sparse_adamw, PowerSGD", compression=CompressionConfig("low_rank", 100), scored_with=1
    ),
    "low_rank_adamw": Method("low_rank_adamw", compression=CompressionConfig("low_rank_adamw")),
    "diloco": Method("diloco", compression=CompressionConfig("diloco")),
    "muloco": Method("muloco", compression=CompressionConfig("muloco")),
    "scalecom": Method(
        "scalecom before AdamW", compression=CompressionConfig("scalecom", 100, dense_steps=0.0)
    ),
    "local": Method("local steps", learners=_LOCAL),
    "gossip": Method("gossip", learners=_GOSSIP),
    "gossip_4_bits": Method(
        "gossip, 4 bits", learners=_GOSSIP, compression=CompressionConfig(gossip_bits=4)
    ),
    "alone": Method("no message", learners=_LOCAL, is_alone=True),
    "ddp": Method("PyTorch DDP", "torch", learns_as="dense"),
    "ddp_float16": Method("PyTorch DDP, float16", "torch", hook="float16", learns_as="dense"),
    "ddp_power_sgd": Method("PyTorch PowerSGD", "torch", hook="power_sgd", scored_with=2),
    "ddp_power_sgd_no_momentum": Method(
        "PyTorch PowerSGD, b1 = 0", "torch", hook="power_sgd", has_momentum=False, scored_with=2
    ),
    "torch_local": Method("PyTorch local SGD", "torch", _LOCAL, learns_as="local"),
}
