"""Configurations of image classifiers and their training; without JAX, for quick help."""

from dataclasses import dataclass, field, replace
from typing import Annotated, Literal

import tyro

from ..core import spellings
from ..core.learners_config import CompressionConfig, LearnersConfig
from .image_files.image_rules import CURRENT_RULES, ImageRules

PolicyName = Literal["int4", "int4_max", "int8"]  # `policies`
Schedule = Literal["steps", "cosine", "constant", "imagenet"]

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
    """Maximum random shift applied to small images, in pixels."""
    flip: bool = False
    """Randomly flip half of the images horizontally. Use this only if no class depends on the
    direction. On by default for the five built-in datasets."""
    mixup: float = 0.0
    """Mixup parameter, for example 0.2. 0 disables mixup."""

    def check(self) -> None:
        """Refuses values out of range."""
        if self.padding < 0:
            raise ValueError(f"`padding` must be at least 0, got {self.padding}.")
        if self.mixup < 0:
            raise ValueError(f"`mixup` must be at least 0, got {self.mixup}.")


@dataclass(frozen=True)
class DataConfig:
    """Dataset and batching."""

    name: Annotated[str, spellings.DATA] = "fashion"
    """Dataset: `fashion` (bundled), `cifar10`, `cifar100`, `fashion_mnist`, `imagenet2012`, any
    dataset prepared by tensorflow-datasets, or a folder with one subfolder per class."""
    size: int = 32
    """Input width and height in pixels. Use 224 for the ImageNet architectures."""
    batch_size: int = 128
    """Global batch size, summed over all replicas."""
    changes: Changes = field(default_factory=Changes)
    on_error: Literal["raise", "skip"] = "raise"
    """Raise an error for a corrupt image, or skip it with a warning."""
    image_rules: tyro.conf.Suppress[ImageRules] = CURRENT_RULES
    """Version of the image loading rules. A run and its model keep the version they started
    with."""
    pixel_bits: tyro.conf.Suppress[int | None] = None
    """Number of bits by which 16-bit image files are reduced to 8, as in runs of release 0.12.0 and
    earlier. None keeps their depth."""
    location: tyro.conf.Suppress[str | None] = None
    """Absolute path of the image folder. A new run records this field and the next three."""
    held_out: tyro.conf.Suppress[tuple[str, ...] | None] = None
    """Hashes of the images sampled for the test set. Empty if the folder has its own test set."""
    copies: tyro.conf.Suppress[tuple[str, ...]] = ()
    """Held-out files that are duplicates or near duplicates of training images."""
    groups: tyro.conf.Suppress[tuple[tuple[str, ...], ...] | None] = None
    """Hashes of held-out images that are duplicates or near duplicates of each other, in groups."""
    whole_images: tyro.conf.DisallowNone[bool | None] = None
    """Resize the entire image to the model's square input; `--data.no-whole-images` crops it. By
    default, the five built-in datasets are cropped. For others, fine-tuning chooses by
    cross-validation, and training from scratch takes whole images."""

    @property
    def crops(self) -> bool:
        """Whether images are cropped; they are whole until a run has chosen."""
        return self.whole_images is False

    def with_flips_and_crops(self) -> "DataConfig":
        """Returns these options with the augmentation of the papers, for CIFAR and ImageNet."""
        return replace(self, changes=replace(self.changes, flip=True), whole_images=False)


@dataclass(frozen=True)
class NetworkConfig:
    """Model options."""

    name: tyro.conf.Suppress[NetworkName] = "resnet18"
    """Network architecture. The ImageNet variants need 224 x 224 images."""
    width: Annotated[float, spellings.flag("--width")] = 1.0
    """Width multiplier for all channel counts."""
    precision: Annotated[
        Literal["float32", "bfloat16"], spellings.flag("--precision", "--network.precision")
    ] = "float32"
    """Precision of activations and matmuls. Parameters, statistics and logits stay in float32."""
    quantize: Annotated[PolicyName | None, spellings.flag("--quantize")] = None
    """Quantization policy for quantization-aware training (QAT), which starts after calibration."""
    pretrained: tyro.conf.Suppress[str | None] = None
    """Pretrained timm ResNet to fine-tune, as a Hugging Face Hub name (such as
    timm/resnet18.a1_in1k) or a folder. Switches other options to defaults for small datasets."""
    frozen_stages: int = 0
    """Number of the pretrained network's four stages to freeze. With 4, only the last layer is
    trained."""

    @property
    def keeps_statistics(self) -> bool:
        """Whether batch norm keeps its pretrained statistics, which rounding would make wrong."""
        return self.pretrained is not None and self.quantize is None


@dataclass(frozen=True)
class OptimizerConfig:
    """Optimizer and learning rate schedule."""

    steps: int = 1000
    """Number of training steps. Each replica performs one update per step."""
    learning_rate: float = 0.1
    """Peak learning rate."""
    schedule: Schedule = "steps"
    """Learning rate schedule. `steps` divides the learning rate by 10 at 50% and 75% of training,
    `imagenet` divides it by 10 at 30%, 60% and 90%, and `cosine` decays it to zero."""
    warmup: float = 0.05
    """Fraction of the training steps used for linear learning rate warm-up."""
    momentum: float = 0.9
    """SGD momentum, or the decay rate of AdamW's first moment (b1)."""
    weight_decay: float = 5e-4
    """Weight decay, applied to kernels. With SGD, it is added to the gradient."""
    label_smoothing: float = 0.0
    """Label smoothing: probability spread evenly over all classes."""
    average: float = 0.0
    """Decay of an exponential moving average of the weights, used for evaluation; 0 disables it."""
    microbatches: int = 1
    """Number of gradient accumulation microbatches per replica's batch, to save memory. Batch norm
    statistics are computed per microbatch."""
    clip_rate: Annotated[float, tyro.conf.arg(name="quantizer-learning-rate")] = 0.1
    """Learning rate of the quantizers' clipping thresholds, relative to the weights' learning
    rate."""
    name: Literal["sgd", "adamw"] = "sgd"
    """Optimizer to use: SGD with momentum, or AdamW."""
    warmup_from: float = 0.0
    """Fraction of the peak learning rate at which the warm-up begins."""


@dataclass(frozen=True)
class VisionConfig:
    """Image classifier training options."""

    data: DataConfig = field(default_factory=DataConfig)
    network: NetworkConfig = field(default_factory=NetworkConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    learners: LearnersConfig = field(default_factory=lambda: LearnersConfig(engine="auto"))
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    seed: int = 0
    """Random seed for initialization, data order and all other randomness."""
    statistics_images: int = 5000
    """Number of training images used to re-estimate the averaged model's batch norm statistics. 0
    uses the replicas' moving averages instead."""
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
