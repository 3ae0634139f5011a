"""Configuration of learners and gradient compression, for the command line.

`training.distribute` builds the optimizer from them.  JAX is not imported, so `--help` is fast.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from . import spellings

if TYPE_CHECKING:
    from .gossip.topology import Topology

TopologyName = Literal[
    "ring",
    "complete",
    "star",
    "hypercube",
    "exponential",
    "one_peer_exponential",
    "random_ring",
    "random_matching",
    "base_graph",
]
Scheme = Literal[
    "none",
    "sparse",
    "low_rank",
    "scalecom",
    "local_top_k",
    "gtop_k",
    "random_k",
    "power_sgd",
    "one_bit",
    "low_rank_adamw",
    "diloco",
    "muloco",
]


@dataclass(frozen=True)
class LearnersConfig:
    """Data-parallel learners: their number, algorithm and engine.

    Example:
        >>> from gossamer.core.learners_config import LearnersConfig
        >>> LearnersConfig(number=8, topology="exponential").build().num_learners
        8
    """

    number: Annotated[int, spellings.flag("--learners", "--learners.number")] = 4
    """Data-parallel replicas, here called learners; each sees its own part of every batch."""
    algorithm: Literal["dpsgd", "ssgd", "delay_by_one"] = "dpsgd"
    """`dpsgd` averages weights with the neighbors in the topology, `ssgd` averages gradients,
    `delay_by_one` averages the weights of all learners while gradients are computed."""
    topology: TopologyName = "ring"
    """Communication topology of `dpsgd` (`core.gossip.topology`); random ones use seed 0."""
    order: Literal["awc", "atc"] = "awc"
    """`awc`: adapt while communicating (D-PSGD of Lian et al.); `atc`: adapt, then combine."""
    weight_noise: float = 0.0
    """Standard deviation of noise on the weights at which gradients are taken (SSGD*)."""
    diagnose_every: int = 0
    """Steps between measurements of the effective learning rate (two more gradients each) or, with
    compression, of the similarity of the learners' gradients; 0 for none. Set `log_every` to the
    same number."""
    engine: Annotated[
        Literal["auto", "vmap", "shard_map", "pmap", "threads", "ray"],
        spellings.flag("--engine", "--learners.engine"),
    ] = "vmap"
    """`vmap` simulates the learners on one device, `shard_map` and `pmap` run each on its own one,
    `auto` divides them evenly among the devices. `threads` and `ray` train asynchronously by
    AD-PSGD, in threads or in Ray actors; a step is then `number` updates of any learners. On the
    cluster at RAY_ADDRESS, as many of them train as there is room for at the time. Both also run
    `delay_by_one`, which needs all learners in every step."""
    local_steps: int = 1
    """Steps from one exchange to the next (DiLoCo), which is by gossip for `dpsgd`, and dense or
    compressed for `ssgd`."""
    outer_learning_rate: float = 0.7
    """Of the outer step after local steps; 1 without momentum averages the weights."""
    outer_momentum: float = 0.9
    """Nesterov momentum of the outer step."""
    elastic: bool = False
    """Resume a run that had another number of learners, from their mean."""
    patience: float = 1800.0
    """Seconds without a finished step after which a process of a cluster gives up."""
    readers: Annotated[int | None, spellings.flag("--readers", "--learners.readers")] = None
    """Most threads or processes that read images or recordings for a training from scratch; by
    default one for each core. The batches are the same for any number."""

    @property
    def asynchronous(self) -> bool:
        """Whether learners do not wait for each other."""
        return self.engine in ("threads", "ray")

    def check(self) -> None:
        """Refuses options that make no sense together."""
        if self.number < 1:
            raise ValueError(f"`learners.number` must be at least 1, got {self.number}.")
        for name in ("local_steps", "outer_learning_rate", "patience"):
            if not getattr(self, name) > 0:
                raise ValueError(f"`learners.{name}` must be positive, got {getattr(self, name)}.")
        if self.readers is not None and self.readers < 0:
            raise ValueError(f"`learners.readers` must be at least 0, got {self.readers}.")
        if not 0 <= self.outer_momentum < 1:
            raise ValueError(
                f"`learners.outer_momentum` must be in [0, 1), got {self.outer_momentum}."
            )
        if self.local_steps > 1 and (self.algorithm == "delay_by_one" or self.diagnose_every):
            raise ValueError(
                "`learners.local_steps` goes with neither `delay_by_one` nor `diagnose_every`, "
                "which exchange in other steps; leave one out."
            )
        if not self.asynchronous:
            return
        # These engines average weights while learners compute, and have no other kind of step.
        allowed = {"algorithm": ("dpsgd", "delay_by_one"), "order": ("awc",)}
        for name, values in (allowed | {"diagnose_every": (0,), "local_steps": (1,)}).items():
            if getattr(self, name) not in values:
                raise ValueError(
                    f"`learners.{name}` must be {' or '.join(map(repr, values))} with the engine "
                    f"{self.engine}, whose learners average while they compute, got "
                    f"{getattr(self, name)!r}; leave it out, or choose the engine vmap."
                )
        if self.engine == "ray":
            from .asynchrony._ray_cluster import require_ray

            require_ray()  # before any work

    def build(self) -> "Topology":
        """The `Topology` of the configured name and number of learners."""
        from .gossip import topology

        family = getattr(topology, self.topology)
        if self.topology in ("random_ring", "random_matching"):
            return family(self.number, seed=0)
        return family(self.number)


@dataclass(frozen=True)
class CompressionConfig:
    """What synchronous learners send of gradients or weights (`core.gradient_compression`).

    Example:
        >>> from gossamer.core.learners_config import CompressionConfig, LearnersConfig
        >>> compression = CompressionConfig(scheme="sparse", rate=100)
        >>> compression.check(LearnersConfig(algorithm="ssgd"))
    """

    scheme: Scheme = "none"
    """Use `diloco` (local Muon steps, 4-bit exchange) to train from scratch, and `sparse` (top-k
    sparsification) to fine-tune. They replace the optimizer, and need no option but `rate`; so do
    `muloco`, `low_rank_adamw`, and `low_rank`, which is `sparse` by PowerSGD. The others are
    as their papers have them: `scalecom`, `local_top_k`, `gtop_k` and `random_k` send one element
    of `rate`, `power_sgd` sends matrices of low rank, `one_bit` signs. All need
    `--learners.algorithm ssgd`."""
    rate: float = 100.0
    """Compression rate: gradient elements for each element sent; bytes for each byte with `diloco`,
    `muloco` and `low_rank_adamw`."""
    beta: float = 1.0
    """Low-pass filter of the residual (error feedback), in (0, 1]; 0.1 for learning rates scaled up
    to large batches."""
    dense_steps: float = 0.1
    """Fraction of the steps, at the start, without compression; schemes that replace the
    optimizer have none."""
    of: Annotated[
        Literal["gradients", "updates"],
        tyro.conf.arg(name="target", aliases=["--compression.of"]),
    ] = "gradients"
    """Compress `gradients` before the optimizer, or the `updates` of each learner's own."""
    every_array: bool = False
    """Compress arrays of fewer than 1,000 elements too, such as biases and norms: fewer bytes, but
    it may cost accuracy."""
    gossip_bits: Literal[4, 8, 32] = 32
    """Bits for each weight in the messages of `dpsgd`; below 32 it sends changes of the weights
    after the update (CHOCO-SGD), whatever `learners.order` says."""

    @property
    def adapts_optimizer(self) -> bool:
        """Whether the scheme has an optimizer of its own, which averages too."""
        return self.scheme in ("sparse", "low_rank", "low_rank_adamw", "muloco", "diloco")

    def check(self, learners: LearnersConfig) -> None:
        """Refuses learners that do not send what is to be compressed."""
        if self.scheme != "none" and not self.rate >= 1:
            raise ValueError(f"`compression.rate` must be at least 1, got {self.rate}.")
        gossips = learners.algorithm == "dpsgd" and learners.local_steps == 1
        if self.gossip_bits < 32 and (learners.asynchronous or not gossips):
            raise ValueError(
                "`compression.gossip_bits` needs synchronous learners that gossip in every step: "
                "`--learners.algorithm dpsgd`, without local steps, threads or Ray."
            )
        if self.scheme != "none" and (learners.asynchronous or learners.algorithm != "ssgd"):
            raise ValueError(
                f"`compression.scheme` {self.scheme} needs synchronous learners that average "
                "gradients; add `--learners.algorithm ssgd` and leave out `--engine`."
            )
        if self.scheme != "none" and self.of == "updates" and learners.diagnose_every:
            raise ValueError(
                "`learners.diagnose_every` measures gradients, which `compression.target updates` "
                "does not send; leave it out."
            )
        if self.adapts_optimizer:
            self._check_unused(learners)

    def _check_unused(self, learners: LearnersConfig) -> None:
        """Refuses options that a scheme with its own optimizer would ignore."""
        is_given = {
            "compression.beta": self.beta != CompressionConfig.beta,
            "compression.dense_steps": self.dense_steps not in (0, CompressionConfig.dense_steps),
            "compression.target": self.of != CompressionConfig.of,
            "learners.local_steps": learners.local_steps > 1,
            "learners.diagnose_every": learners.diagnose_every > 0,
        }
        if self.scheme in ("diloco", "muloco"):
            for name in ("local_steps", "outer_learning_rate", "outer_momentum"):
                if getattr(learners, name) != getattr(LearnersConfig, name):
                    raise ValueError(
                        f"`learners.{name}` does not go with `compression.scheme` {self.scheme}, "
                        "which takes an outer step of its own once in `compression.rate` / 7.5 "
                        "steps; leave it out."
                    )
        if given := [name for name in is_given if is_given[name]]:
            plain = "power_sgd" if self.scheme.startswith("low_rank") else "scalecom"
            raise ValueError(
                f"`{given[0]}` does not go with `compression.scheme` {self.scheme}; leave it out, "
                f"or choose the scheme {plain}."
            )
