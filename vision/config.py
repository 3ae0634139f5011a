"""Configurations of image classifiers and their training; without JAX, for quick help."""

from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

import tyro

from ..core import spellings
from ..core.files.image_rules import CURRENT_RULES, ImageRules
from ..core.learners_config import CompressionConfig, LearnersConfig

PolicyName = Literal["int4", "int4_max", "int8"]  # `policies`

# The tasks of the large-batch study, see `study_config`, and all networks of the catalog.
CifarTask = Literal[
    "efficientnet_b0",
    "senet18",
    "vgg19",
    "resnet18",
    "densenet121",
    "mobilenet",
    "mobilenet_v2",
    "shufflenet",
    "googlenet",
    "resnext29",
]
ImageNetTask = Literal["alexnet", "vgg11", "vgg11_bn", "resnet50", "resnext50", "densenet161"]
NetworkName = Literal[
    CifarTask,
    "efficientnet_b0_2019",
    "shufflenet_v2",
    "resnet34",
    "resnet6",
    ImageNetTask,
    "resnet18_imagenet",
    "mobilenet_v2_imagenet",
]
STAGES = 4  # of a pretrained ResNet


@dataclass(frozen=True)
class Changes:
    """Data augmentation."""

    padding: int = 4
    """Largest shift of a small image, in pixels."""
    flip: bool = True
    """Mirror half of the images."""
    mixup: float = 0.0
    """Parameter of mixup, for instance 0.2; 0 turns it off."""

    def check(self) -> None:
        """Refuses values out of range."""
        if self.padding < 0:
            raise ValueError(f"`padding` must be at least 0, got {self.padding}.")
        if self.mixup < 0:
            raise ValueError(f"`mixup` must be at least 0, got {self.mixup}.")


@dataclass(frozen=True)
class DataConfig:
    """Data set and batches."""

    name: Annotated[str, spellings.DATA_SET] = "fashion"
    """`fashion` (bundled), `cifar10`, `cifar100`, `fashion_mnist`, `imagenet2012`, any set that
    tensorflow-datasets has prepared, or the path of a folder with a folder for each class."""
    size: int = 32
    """Width and height of the network's input; 224 for ImageNet forms."""
    batch_size: int = 128
    """Batch size, over all learners."""
    changes: Changes = field(default_factory=Changes)
    on_error: Literal["raise", "skip"] = "raise"
    """Raise an error for a corrupt image, or skip it with a warning."""
    image_rules: tyro.conf.Suppress[ImageRules] = CURRENT_RULES
    """Edition of the rules for images; a run and its model keep the one that they began with."""
    location: tyro.conf.Suppress[str | None] = None
    """Absolute path of a folder of images; a new run records it, and the next three."""
    held_out: tyro.conf.Suppress[tuple[str, ...] | None] = None
    """Digests of the images that were drawn for tests; empty if the folder has a test set."""
    copies: tyro.conf.Suppress[tuple[str, ...]] = ()
    """The held-out files that are copies or near copies of training images."""
    groups: tyro.conf.Suppress[tuple[tuple[str, ...], ...] | None] = None
    """Digests of the held-out images that are copies or near copies of each other, in groups."""
    whole_images: bool = False
    """Scale all of each image to the network's square input, instead of cutting out its middle.
    For classes that may show at the rim, such as defects. Small details shrink, so also raise
    `--data.size`."""


@dataclass(frozen=True)
class NetworkConfig:
    """The network."""

    name: Annotated[NetworkName, spellings.HIDDEN] = "resnet18"
    """Network architecture; ImageNet forms need images of 224 x 224."""
    width: Annotated[float, spellings.flag("--width", "--network.width")] = 1.0
    """Width multiplier of all channels."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Precision of activations and products; parameters, statistics and logits stay in float32."""
    quantize: Annotated[PolicyName | None, spellings.flag("--quantize", "--network.quantize")] = (
        None
    )
    """Quantization-aware training by a named policy, after calibration."""
    pretrained: Annotated[str | None, tyro.conf.arg(aliases=["--pretrained"]), spellings.HIDDEN] = (
        None
    )
    """Start from a ResNet of timm, by its name on the hub or its folder, such as
    timm/resnet18.a1_in1k. Other options then have defaults for few images."""
    frozen_stages: int = 0
    """How many of the four stages of a pretrained network keep their weights; with 4, only the
    last layer learns."""

    @property
    def keeps_statistics(self) -> bool:
        """Whether batch norm keeps its pretrained statistics, which rounding would make wrong."""
        return self.pretrained is not None and self.quantize is None


@dataclass(frozen=True)
class OptimizerConfig:
    """The optimizer, and a learning rate schedule with warm-up."""

    steps: int = 1000
    """Training steps, of one update of each learner."""
    learning_rate: float = 0.1
    """Peak learning rate."""
    schedule: Literal["steps", "cosine", "constant", "imagenet"] = "steps"
    """`steps` divides the rate by 10 at 50% and 75% of the run, and `imagenet` at 30%, 60% and 90%;
    `cosine` decays it to zero."""
    warmup: float = 0.05
    """Fraction of the steps in which the learning rate rises linearly."""
    momentum: float = 0.9
    """Momentum; of AdamW, the decay of its first moment."""
    weight_decay: float = 5e-4
    """Weight decay of kernels; SGD adds it to the gradient."""
    label_smoothing: float = 0.0
    """Label smoothing: probability spread evenly over all classes."""
    average: float = 0.0
    """Decay of an exponential moving average of the weights, used for evaluation; 0 disables it."""
    microbatches: int = 1
    """Gradient accumulation: sequential parts of a learner's batch, to save memory; each has its
    own batch norm statistics."""
    clip_rate: Annotated[
        float, tyro.conf.arg(name="quantizer-learning-rate", aliases=["--optimizer.clip-rate"])
    ] = 0.1
    """Learning rate of the quantizers' clipping ranges, relative to that of the weights."""
    name: Literal["sgd", "adamw"] = "sgd"
    """SGD with momentum, or AdamW."""
    warmup_from: float = 0.0
    """Fraction of the peak learning rate at which the warm-up begins."""


@dataclass(frozen=True)
class VisionConfig:
    """A complete training run of an image classifier."""

    data: DataConfig = field(default_factory=DataConfig)
    network: NetworkConfig = field(default_factory=NetworkConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    learners: LearnersConfig = field(default_factory=lambda: LearnersConfig(engine="auto"))
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    seed: int = 0
    """Seed of the parameters, the order of images and every random draw."""
    statistics_images: int = 5000
    """Training images from which the batch norm statistics of the averaged model are estimated; 0
    uses the learners' moving averages."""
    log_every: int = 20
    """Steps between log lines."""
    validate_every: int = 200
    """Steps between evaluations on the test images."""
    checkpoint_every: int = 200
    """Steps between checkpoints."""

    def check(self) -> None:
        """Refuses options that are out of range or make no sense together."""
        self.data.changes.check()
        self.learners.check()
        self.compression.check(self.learners)
        self._check_pretrained()
        if self.data.batch_size % self.learners.number:
            raise ValueError(
                f"`data.batch_size` must be divisible by the number of learners, got "
                f"{self.data.batch_size} for {self.learners.number}."
            )
        rows, parts = self.data.batch_size // self.learners.number, self.optimizer.microbatches
        if parts < 1 or rows % parts:
            raise ValueError(
                f"`optimizer.microbatches` must be positive and divide a learner's rows, got "
                f"{parts} for {rows} rows."
            )
        if self.statistics_images < 0:
            raise ValueError(
                f"`statistics_images` must be at least 0, got {self.statistics_images}."
            )
        if not 0 <= self.optimizer.warmup < 1:
            raise ValueError(f"`optimizer.warmup` must be in [0, 1), got {self.optimizer.warmup}.")
        if not 0 <= self.optimizer.warmup_from <= 1:
            raise ValueError(
                f"`optimizer.warmup_from` must be in [0, 1], got {self.optimizer.warmup_from}."
            )
        if not 0 <= self.optimizer.label_smoothing < 1:
            raise ValueError(
                f"`optimizer.label_smoothing` must be in [0, 1), got "
                f"{self.optimizer.label_smoothing}."
            )

    def with_image_rules(self, rules: ImageRules) -> "VisionConfig":
        """Returns this configuration with another edition of the rules for images."""
        return replace(self, data=replace(self.data, image_rules=rules))

    def _check_pretrained(self) -> None:
        """Refuses options that a run would ignore, with or without pretrained weights."""
        network = self.network
        if not 0 <= network.frozen_stages <= STAGES:
            raise ValueError(
                f"`network.frozen_stages` must be in [0, {STAGES}], got {network.frozen_stages}."
            )
        if network.frozen_stages and (network.pretrained is None or network.quantize):
            raise ValueError(
                "`network.frozen_stages` needs a pretrained `--model`, and does not go with "
                "`network.quantize`, to whose rounding all layers must adapt; leave it out."
            )
        if network.pretrained is None:
            return
        fixed = {
            "network.width": (network.width, 1),
            "data.changes.padding": (self.data.changes.padding, 0),
        }
        if network.keeps_statistics:
            fixed["statistics_images"] = (self.statistics_images, 0)
        for name, (value, needed) in fixed.items():
            if value != needed:
                raise ValueError(
                    f"`{name}` must be {needed} for a pretrained model, got {value}; leave it out."
                )


def find_image_rules(stored: dict[str, Any]) -> ImageRules:
    """Finds the rules for images of a run or a model in its configuration, as JSON holds it."""
    number = stored.get("data", {}).get("image_rules")
    if number is None:  # Release 0.5.0 brought both its rules and the field `pretrained`.
        return ImageRules.V0_5 if "pretrained" in stored.get("network", {}) else ImageRules.V0_1
    if number not in list(ImageRules):
        raise ValueError("it reads images by the rules of a later release of gossamer; upgrade it.")
    return ImageRules(number)
