"""The grid of the large-batch study: networks, methods, batch sizes, rates and seeds.

Every run sees the same number of images.  A batch f times as large takes 1/f of the steps at f
times the learning rate (linear scaling), times each factor of `rates`.

References:
    W. Zhang et al., "Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized
        Stochastic Gradient Descent", 2021, arXiv:2112.01433.
    C.-Y. Chen et al., 2020, arXiv:2104.11125 (ScaleCom); X. Cui et al., 2021, arXiv:2110.11199
        (delay by one).
"""

import itertools
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, Literal, NamedTuple, get_args

from ..core.learners_config import CompressionConfig, LearnersConfig
from .config import (
    Changes,
    CifarTask,
    DataConfig,
    NetworkConfig,
    NetworkName,
    OptimizerConfig,
    Schedule,
    VisionConfig,
)

MethodName = Literal[
    "ssgd",
    "ssgd_star",
    "dpsgd",
    "dpsgd_atc",
    "dpsgd_random",
    "dpsgd_pairs",
    "delay_by_one",
    "scalecom",
    "scalecom_65",
    "scalecom_400",
    "clt_k_65",
    "clt_k_400",
    "scalecom_65_all",
    "scalecom_400_all",
    "clt_k_65_all",
    "clt_k_400_all",
    "sparse_65",
    "sparse_400",
]

CIFAR_TASKS = get_args(CifarTask)


class Method(NamedTuple):
    """A distributed training method."""

    title: str
    learners: dict  # changes of LearnersConfig
    compression: dict  # changes of CompressionConfig


def _gossip(title: str, topology: str, order: str = "awc") -> Method:
    """Decentralized SGD, by default in the order of arXiv:2112.01433."""
    return Method(title, {"topology": topology, "order": order}, {})


def _compressed(title: str, **options: Any) -> Method:
    return Method(title, {"algorithm": "ssgd"}, {"scheme": "scalecom", **options})


METHODS: dict[str, Method] = {
    "ssgd": Method("SSGD", {"algorithm": "ssgd"}, {}),
    "ssgd_star": Method("SSGD*", {"algorithm": "ssgd", "weight_noise": 0.01}, {}),
    "dpsgd": _gossip("DPSGD, ring", "ring"),
    "dpsgd_atc": _gossip("DPSGD, ring, ATC", "ring", "atc"),
    "dpsgd_random": _gossip("DPSGD, random ring", "random_ring"),
    "dpsgd_pairs": _gossip("DPSGD, random pairs", "random_matching"),
    "delay_by_one": Method("delay by one", {"algorithm": "delay_by_one"}, {}),
    "scalecom": _compressed("ScaleCom", beta=0.1),
    "scalecom_65": _compressed("ScaleCom, 65", beta=0.1, rate=65.0),
    "scalecom_400": _compressed("ScaleCom, 400", beta=0.1, rate=400.0),
    "clt_k_65": _compressed("CLT-k, 65", beta=1.0, rate=65.0),
    "clt_k_400": _compressed("CLT-k, 400", beta=1.0, rate=400.0),
}
METHODS |= {
    f"{name}_all": _compressed(f"{title}, all arrays", **options, every_array=True)
    for name, (title, _, options) in METHODS.items()
    if "rate" in options
}
METHODS |= {
    f"sparse_{rate}": _compressed(f"sparse SGD, {rate}", scheme="sparse", rate=float(rate))
    for rate in (65, 400)
}


@dataclass(frozen=True)
class StudyConfig:
    """Grid of training runs."""

    networks: tuple[NetworkName, ...] = CIFAR_TASKS
    """Architectures to train."""
    methods: tuple[MethodName, ...] = ("ssgd", "ssgd_star", "dpsgd")
    """Training methods to compare. `clt_k` is ScaleCom without its low-pass filter, and `sparse`
    also omits momentum. A numeric suffix is the compression ratio, and the suffix `all` compresses
    small arrays too. `dpsgd_pairs` is DPSGD as in arXiv:2112.01433."""
    batches: tuple[int, ...] = (1, 4, 16)
    """Multipliers of the base batch size. The learning rate scales linearly with the batch size,
    and the number of epochs stays constant."""
    rates: tuple[float, ...] = (1.0,)
    """Additional learning rate multipliers to try."""
    seeds: tuple[int, ...] = (0,)
    """Random seeds for initialization and all other randomness."""
    epochs: float = 1.0
    """Multiplier for the number of training steps."""
    warmup: float = 0.1
    """Fraction of the training steps used for linear warm-up."""
    width: float = 0.125
    """Width multiplier for the networks' channel counts."""
    size: int = field(default=32, kw_only=True)
    """Input width and height in pixels."""
    learners: int = 4
    """Number of data-parallel replicas."""
    compression: float = 100.0
    """Compression ratio for the `scalecom` method."""
    diagnose: bool = False
    """Measure the effective learning rate at every logging step, at the cost of two gradient
    computations."""
    slices: bool = False
    """Measure the loss along a random direction around each final model."""
    _: KW_ONLY
    data: str = "fashion"
    """Dataset name or image folder."""
    batch_size: int = 32
    """Base batch size, summed over all replicas."""
    steps: int = 750
    """Number of training steps at the base batch size."""
    learning_rate: float = 0.05
    """Peak learning rate at the base batch size."""
    schedule: Schedule = "steps"
    """Learning rate schedule, as in `gossamer train vision`."""
    warmup_from: float = 0.0
    """Fraction of the peak learning rate at which the warm-up begins."""
    weight_decay: float = 5e-4
    """Weight decay of kernels."""
    padding: int = 4
    """Maximum random shift applied to small images, in pixels."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Precision of activations and matmuls."""
    log_every: int = 10
    """Steps between log lines at the base batch size."""
    checkpoint_every: int = 200
    """Steps between checkpoints."""

    def check(self) -> None:
        """Validates all runs before any starts."""
        for name in ("networks", "methods", "batches", "rates", "seeds"):
            if not getattr(self, name):
                raise ValueError(f"`{name}` must not be empty.")
        if min(self.batches) < 1 or min(self.rates) <= 0 or self.epochs <= 0:
            raise ValueError(
                f"`batches` must be at least 1, `rates` and `epochs` positive, got {self.batches}, "
                f"{self.rates} and {self.epochs}."
            )
        for name in ("batch_size", "steps", "learners", "log_every", "checkpoint_every"):
            if getattr(self, name) < 1:
                raise ValueError(f"`{name}` must be at least 1, got {getattr(self, name)}.")
        for run in self.runs():
            run.config.check()

    def runs(self) -> "list[Run]":
        """All runs of the grid, seeds last: a grid that is cut short has each setting once."""
        order = itertools.product(self.seeds, self.networks, self.batches, self.rates, self.methods)
        return [Run(*setting, self) for setting in order]


class Run(NamedTuple):
    """One run of a grid."""

    seed: int
    network: NetworkName
    batch: int  # factor of the base batch
    rate: float  # factor of the linearly scaled rate
    method: str
    study: StudyConfig

    @property
    def name(self) -> str:
        """The name of the run's folder, such as resnet18-dpsgd-b4-r1-s0."""
        parts = (self.network, self.method, f"b{self.batch}", f"r{self.rate:g}", f"s{self.seed}")
        return "-".join(parts)

    @property
    def config(self) -> VisionConfig:
        """The configuration of this run."""
        study, method = self.study, METHODS[self.method]
        # A batch f times as large takes 1 / f of the steps, at f times the learning rate.
        steps = max(round(study.epochs * study.steps / self.batch), 1)
        log_every = max(study.log_every // self.batch, 1)
        compression = replace(CompressionConfig(rate=study.compression), **method.compression)
        can_diagnose = not compression.adapts_optimizer
        return VisionConfig(
            data=DataConfig(
                name=study.data,
                size=study.size,
                batch_size=study.batch_size * self.batch,
                changes=Changes(padding=study.padding),
            ).with_flips_and_crops(),
            network=NetworkConfig(self.network, width=study.width, precision=study.precision),
            optimizer=OptimizerConfig(
                steps=steps,
                learning_rate=study.learning_rate * self.batch * self.rate,
                schedule=study.schedule,
                warmup=study.warmup,
                warmup_from=study.warmup_from,
                weight_decay=study.weight_decay,
            ),
            learners=LearnersConfig(
                number=study.learners,
                engine="auto",
                diagnose_every=log_every if can_diagnose and study.diagnose else 0,
                **method.learners,
            ),
            compression=compression,
            seed=self.seed,
            log_every=log_every,
            validate_every=steps,
            checkpoint_every=min(study.checkpoint_every, steps),
        )
