"""The grid of the large-batch study: networks, methods, batch sizes, rates and seeds.

Every run sees the same number of images.  A batch f times as large takes 1/f of the steps at f
times the learning rate (linear scaling), times each factor of `rates`.

Scales are configurations: "toy" for the bundled images, "small" for CIFAR-10 on a CPU, "cifar" and
"imagenet" for GPUs with recipes of our own, and "paper_cifar" and "paper_imagenet" with the
networks and recipes of section 4 of Zhang et al.

References:
    W. Zhang et al., "Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized
        Stochastic Gradient Descent", 2021, arXiv:2112.01433.
    C.-Y. Chen et al., 2020, arXiv:2104.11125 (ScaleCom); X. Cui et al., 2021, arXiv:2110.11199
        (delay by one).
"""

import itertools
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple, get_args

from ..core.learners_config import CompressionConfig, LearnersConfig
from .config import (
    Changes,
    CifarTask,
    DataConfig,
    ImageNetTask,
    NetworkConfig,
    NetworkName,
    OptimizerConfig,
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
Scale = Literal["toy", "small", "cifar", "imagenet", "paper_cifar", "paper_imagenet"]

CIFAR_TASKS = get_args(CifarTask)
IMAGENET_TASKS = get_args(ImageNetTask)
# By the sizes in the paper's table 6, two of its networks are not those that have their names here.
_AS_IN_THE_PAPER = {"efficientnet_b0": "efficientnet_b0_2019", "shufflenet": "shufflenet_v2"}
_DEFAULT_NETWORKS = {
    "small": ("resnet6",),
    "imagenet": IMAGENET_TASKS,
    "paper_cifar": tuple(_AS_IN_THE_PAPER.get(name, name) for name in CIFAR_TASKS),
    "paper_imagenet": IMAGENET_TASKS,
}
_WITHOUT_BATCH_NORM = ("alexnet", "vgg11")  # the paper gives them a tenth of the rate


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

SCALES: dict[str, VisionConfig] = {
    "toy": VisionConfig(
        data=DataConfig(batch_size=32),
        network=NetworkConfig(width=0.125),
        optimizer=OptimizerConfig(steps=750, learning_rate=0.05, warmup=0.1),
        learners=LearnersConfig(number=4, engine="auto"),
        log_every=10,
    ),
    "small": VisionConfig(
        data=DataConfig(name="cifar10", batch_size=64, changes=Changes(padding=2)),
        network=NetworkConfig("resnet6", width=0.25),
        optimizer=OptimizerConfig(steps=12 * 768, learning_rate=0.1, schedule="cosine", warmup=0.2),
        learners=LearnersConfig(number=8),
        log_every=768,
        checkpoint_every=3072,
    ),
    "cifar": VisionConfig(
        data=DataConfig(name="cifar10", batch_size=128),
        optimizer=OptimizerConfig(steps=320 * 390, learning_rate=0.1, warmup=10 / 320),
        learners=LearnersConfig(number=16, engine="auto"),
        log_every=100,
        checkpoint_every=2000,
    ),
    "imagenet": VisionConfig(
        data=DataConfig(name="imagenet2012", size=224, batch_size=256),
        network=NetworkConfig("resnet50", precision="bfloat16"),
        optimizer=OptimizerConfig(
            steps=90 * 5004, learning_rate=0.1, warmup=5 / 90, weight_decay=1e-4
        ),
        learners=LearnersConfig(number=16, engine="auto"),
        log_every=100,
        checkpoint_every=2000,
    ),
}
# The rate grows with the batch from 1,024 on (table 1), and no warm-up is named.
SCALES["paper_cifar"] = replace(
    SCALES["cifar"],
    data=DataConfig(name="cifar10", batch_size=1024),
    optimizer=OptimizerConfig(steps=320 * 50_000 // 1024, learning_rate=0.1, warmup=0.0),
)
SCALES["paper_imagenet"] = replace(
    SCALES["imagenet"],
    network=NetworkConfig("resnet50"),
    optimizer=OptimizerConfig(
        steps=100 * 5004, learning_rate=0.1, schedule="imagenet", warmup=5 / 100, weight_decay=1e-4
    ),
)
SCALES = {
    name: replace(config, data=config.data.with_flips_and_crops())
    for name, config in SCALES.items()
}


@dataclass(frozen=True)
class StudyConfig:
    """Grid of training runs."""

    scale: Scale = "toy"
    """Size preset for the study. `toy` uses the bundled images, `small` takes minutes per CIFAR-10
    run on a CPU, and `cifar` and `imagenet` need GPUs. `paper_cifar` and `paper_imagenet` use the
    settings of arXiv:2112.01433."""
    networks: tuple[NetworkName, ...] = ()
    """Architectures to train. Depending on `scale`, defaults to the ten CIFAR networks, the six
    ImageNet networks, or ResNet-6 (for `small`)."""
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
    warmup: float | None = None
    """Fraction of the training steps used for linear warm-up. The default depends on `scale`."""
    width: float | None = None
    """Width multiplier for the networks' channel counts. The default depends on `scale`."""
    size: int | None = field(default=None, kw_only=True)
    """Input width and height in pixels. The default depends on `scale`."""
    learners: int | None = None
    """Number of data-parallel replicas. The default depends on `scale`."""
    compression: float = 100.0
    """Compression ratio for the `scalecom` method."""
    diagnose: bool = False
    """Measure the effective learning rate at every logging step, at the cost of two gradient
    computations."""
    slices: bool = False
    """Measure the loss along a random direction around each final model."""
    data: str | None = field(default=None, kw_only=True)
    """Dataset name or image folder. The default depends on `scale`."""

    @property
    def data_name(self) -> str:
        """The images of all runs."""
        return self.data or SCALES[self.scale].data.name

    def check(self) -> None:
        """Validates all runs before any starts."""
        for name in ("methods", "batches", "rates", "seeds"):
            if not getattr(self, name):
                raise ValueError(f"`{name}` must not be empty.")
        if min(self.batches) < 1 or min(self.rates) <= 0 or self.epochs <= 0:
            raise ValueError(
                f"`batches` must be at least 1, `rates` and `epochs` positive, got {self.batches}, "
                f"{self.rates} and {self.epochs}."
            )
        for run in self.runs():
            run.config.check()

    def runs(self) -> "list[Run]":
        """All runs of the grid, seeds last: a grid that is cut short has each setting once."""
        names = self.networks or _DEFAULT_NETWORKS.get(self.scale, CIFAR_TASKS)
        order = itertools.product(self.seeds, names, self.batches, self.rates, self.methods)
        return [Run(*setting, self) for setting in order]


class Run(NamedTuple):
    """One run of a grid."""

    seed: int
    network: str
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
        """The configuration of this run: that of the study's scale, with the run's changes."""
        study, base = self.study, SCALES[self.study.scale]
        method = METHODS[self.method]
        # A batch f times as large takes 1 / f of the steps, at f times the learning rate.
        steps = max(round(study.epochs * base.optimizer.steps / self.batch), 1)
        log_every = max(base.log_every // self.batch, 1)
        num_learners = study.learners or base.learners.number
        compression = replace(CompressionConfig(rate=study.compression), **method.compression)
        can_diagnose = not compression.adapts_optimizer
        base_rate, warmup_from = base.optimizer.learning_rate, 0.0
        if study.scale == "paper_imagenet":
            base_rate /= 10 if self.network in _WITHOUT_BATCH_NORM else 1
            warmup_from = min(1 / (self.batch * self.rate), 1.0)  # it begins at the base rate
        return replace(
            base,
            data=replace(
                base.data,
                name=study.data_name,
                size=study.size or base.data.size,
                batch_size=base.data.batch_size * self.batch,
            ),
            network=replace(
                base.network, name=self.network, width=study.width or base.network.width
            ),
            optimizer=replace(
                base.optimizer,
                steps=steps,
                learning_rate=base_rate * self.batch * self.rate,
                warmup=base.optimizer.warmup if study.warmup is None else study.warmup,
                warmup_from=warmup_from,
            ),
            learners=replace(
                base.learners,
                number=num_learners,
                diagnose_every=log_every if can_diagnose and study.diagnose else 0,
                **method.learners,
            ),
            compression=compression,
            seed=self.seed,
            log_every=log_every,
            validate_every=steps,
            checkpoint_every=min(base.checkpoint_every, steps),
        )
