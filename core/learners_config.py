"""Configuration of learners and gradient compression, for the command line.

`training.distribute` builds the optimizer from them.  JAX is not imported, so `--help` is fast.

A scheme is a compression method. To gossip is to average weights with the neighbors in a topology.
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
    "sparse_power_sgd",
    "plain_power_sgd",
]
# The released names of these two schemes are easily confused with the functions `low_rank` and
# `power_sgd`, which mean the reverse. Run folders store the released names.
_SCHEME_ALIASES = {"sparse_power_sgd": "low_rank", "plain_power_sgd": "power_sgd"}


ASYNCHRONOUS_ENGINES = "threads", "ray"


@dataclass(frozen=True)
class LearnersConfig:
    """Data-parallel replicas: their number, algorithm and engine.

    Example:
        >>> from gossamer.core.learners_config import LearnersConfig
        >>> LearnersConfig(number=8, topology="exponential").build().num_learners
        8
    """

    number: Annotated[int, spellings.flag("--learners")] = 4
    """Number of data-parallel replicas (learners); each gets its own shard of every batch."""
    algorithm: Literal["dpsgd", "ssgd", "delay_by_one"] = "dpsgd"
    """`dpsgd` averages weights with the neighbors in the topology; `ssgd` (synchronous SGD)
    averages gradients; `delay_by_one` averages all replicas' weights while gradients are
    computed."""
    topology: TopologyName = "ring"
    """Communication topology of `dpsgd` (`core.gossip.topology`); random ones use seed 0."""
    order: Literal["awc", "atc"] | None = None
    """`atc` (adapt, then combine) averages after the update. `awc` (adapt while communicating), the
    papers' order, averages before it, and may need a lower learning rate. By default, synchronous
    engines use `atc`, and a resumed run keeps its order. Asynchronous engines always use `awc`."""
    weight_noise: float = 0.0
    """Standard deviation of the noise added to the weights when computing gradients (SSGD*)."""
    diagnose_every: int = 0
    """Steps between measurements of the effective learning rate (two extra gradients each) or, with
    compression, of gradient similarity across replicas; 0 disables them. Set `log_every` to the
    same number."""
    engine: Annotated[
        Literal["auto", "vmap", "shard_map", "pmap", "threads", "ray"],
        spellings.flag("--engine"),
    ] = "auto"
    """`auto` spreads the replicas evenly over the devices that exist; `vmap` keeps them all on one
    device; `shard_map` and `pmap` use one device per replica. `threads` and `ray` train
    asynchronously with AD-PSGD, in threads or Ray actors; a step then means `number` updates by any
    workers. On the cluster at RAY_ADDRESS, as many workers run as currently fit. Both engines also
    support `delay_by_one`, which needs all workers in every step."""
    local_steps: int = 1
    """Local steps between synchronizations (DiLoCo). `dpsgd` synchronizes by gossip, and `ssgd` by
    a dense or compressed all-reduce."""
    outer_learning_rate: float = 0.7
    """Learning rate of the outer optimizer; 1 with no momentum simply averages the weights."""
    outer_momentum: float = 0.9
    """Nesterov momentum of the outer step."""
    elastic: bool = False
    """Allow resuming with a different number of replicas, from the mean of the saved replicas."""
    patience: float = 1800.0
    """Timeout of multi-host training: seconds without a completed step before a process exits."""
    readers: Annotated[int | None, spellings.flag("--readers")] = None
    """Maximum number of data loader threads or processes when training from scratch; by default one
    per core. This does not change the batches."""

    @property
    def asynchronous(self) -> bool:
        """Whether learners do not wait for each other."""
        return self.engine in ASYNCHRONOUS_ENGINES

    def check(self) -> None:
        """Raises a ValueError if an option is out of range, or if options conflict."""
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
        allowed = {
            "algorithm": ("dpsgd", "delay_by_one"),
            "order": ("awc",),
            "diagnose_every": (0,),
            "local_steps": (1,),
        }
        for name, values in allowed.items():
            if getattr(self, name) not in (*values, None):
                raise ValueError(
                    f"`learners.{name}` must be {' or '.join(map(repr, values))} with the engine "
                    f"{self.engine}, whose learners average while they compute, got "
                    f"{getattr(self, name)!r}; leave it out, or choose the engine auto."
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
    """Compression of the gradients or weights that replicas exchange (`core.gradient_compression`).

    Example:
        >>> from gossamer.core.learners_config import CompressionConfig, LearnersConfig
        >>> compression = CompressionConfig(scheme="sparse", rate=100)
        >>> compression.check(LearnersConfig(algorithm="ssgd"))
    """

    scheme: Scheme = "none"
    """Use `diloco` (local Muon steps, 4-bit exchange) to train from scratch, and `sparse` (top-k
    sparsification) to fine-tune. These replace the optimizer and need only `rate`, as do `muloco`,
    `low_rank_adamw` and `sparse_power_sgd` (`sparse` with a PowerSGD compressor; also named
    `low_rank`). The other schemes follow their papers: `scalecom`, `local_top_k`, `gtop_k` and
    `random_k` send one element in `rate`, `plain_power_sgd` (also named `power_sgd`) sends low-rank
    factors, and `one_bit` sends signs. All need `--learners.algorithm ssgd`."""
    rate: float = 100.0
    """Compression ratio, in gradient elements; in bytes for `diloco`, `muloco` and
    `low_rank_adamw`."""
    beta: float = 1.0
    """Low-pass filter of the residual (error feedback), in (0, 1]; 0.1 for learning rates scaled up
    to large batches."""
    dense_steps: float = 0.1
    """Fraction of the steps used for an uncompressed warmup; schemes that replace the optimizer
    have no such warmup."""
    of: Annotated[
        Literal["gradients", "updates"],
        tyro.conf.arg(name="target"),
    ] = "gradients"
    """Compress the `gradients` before the optimizer, or the `updates` of each local optimizer."""
    every_array: bool = False
    """Compress arrays of fewer than 1,000 elements too, such as biases and norms: fewer bytes, but
    it may cost accuracy."""
    gossip_bits: Literal[4, 8, 32] = 32
    """Bits per weight in the messages of `dpsgd`. Below 32, replicas send quantized weight
    differences after the update (CHOCO-SGD), and `learners.order` is ignored."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "scheme", _SCHEME_ALIASES.get(self.scheme, self.scheme))

    @property
    def adapts_optimizer(self) -> bool:
        """Whether the scheme has an optimizer of its own, which averages too."""
        return self.scheme in ("sparse", "low_rank", "low_rank_adamw", "muloco", "diloco")

    def check(self, learners: LearnersConfig) -> None:
        """Raises a ValueError unless the replicas' algorithm sends what is to be compressed."""
        if self.scheme != "none" and not self.rate >= 1:
            raise ValueError(f"`compression.rate` must be at least 1, got {self.rate}.")
        # Whether replicas exchange weights with their neighbors in every step.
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
        """Raises if an option is set that a scheme with its own optimizer would ignore."""
        is_given = {
            "compression.beta": self.beta != CompressionConfig.beta,
            "compression.dense_steps": self.dense_steps not in (0, CompressionConfig.dense_steps),
            "compression.target": self.of != CompressionConfig.of,
            "learners.local_steps": learners.local_steps > 1,
            "learners.diagnose_every": learners.diagnose_every > 0,
        }
        # A class attribute, such as `LearnersConfig.local_steps`, is the option's default.
        if self.scheme in ("diloco", "muloco"):
            for name in ("local_steps", "outer_learning_rate", "outer_momentum"):
                if getattr(learners, name) != getattr(LearnersConfig, name):
                    raise ValueError(
                        f"`learners.{name}` does not go with `compression.scheme` {self.scheme}, "
                        "which takes an outer step of its own once in `compression.rate` / 7.5 "
                        "steps; leave it out."
                    )
        if given := [name for name in is_given if is_given[name]]:
            # The closest scheme that only compresses, and so accepts these options.
            alternative = "power_sgd" if self.scheme.startswith("low_rank") else "scalecom"
            raise ValueError(
                f"`{given[0]}` does not go with `compression.scheme` {self.scheme}; leave it out, "
                f"or choose the scheme {alternative}."
            )
