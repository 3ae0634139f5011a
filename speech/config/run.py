"""Configuration of a transducer's training run, for the command line.

`presets` has named configurations; `speech.training.recipe` builds the training from them.

A manifest is a file that lists recordings and their transcripts. A bucket holds recordings of
similar length, and its rows are its global batch size.
"""

from dataclasses import dataclass, field
from typing import Annotated, Literal

import tyro

from ...core import spellings
from ...core.files.table_rules import CURRENT_RULES, TableRules
from ...core.guards import limits
from ...core.learners_config import CompressionConfig, LearnersConfig
from . import schedules
from .field_checks import check_ranges
from .language_model import LanguageModelConfig
from .transducer import PRESETS, TransducerConfig

# Quantization policies, see `networks.policies`. These four are of arXiv:2108.12074, and for LSTM
# networks alone.
LayerwisePolicyName = Literal["int4_sawb", "int4_pact", "int4_bac", "int4_bac_float_first"]
PolicyName = Literal[
    "int4_paper", "int4_max", "int4_weights", "int8", "int3", "int2", LayerwisePolicyName
]
Ramp = Literal["constant", "linear", "exponential", "inverse_sigmoid"]  # `label_noise`
TELEPHONE_RATE = 8000  # Hz; any higher rate is wideband


@dataclass(frozen=True)
class DataConfig:
    """Training data, audio processing and batching."""

    corpus: Annotated[str, spellings.DATA] = "prompts"
    """Training data: `prompts` (bundled telephone prompts) or the path of a manifest of
    recordings."""
    language: str | None = None
    """Language code for normalizing all of a manifest's transcripts. `en` keeps the letters a-z
    and spells out numbers below 100; any other code keeps all letters. Defaults to the manifest's
    column `language`, else to the initial model's language, else to `en`."""
    on_error: Literal["raise", "skip"] = "raise"
    """Whether an unusable manifest line raises an error or is skipped with a warning."""
    sample_rate: int = 8000
    """Sample rate in Hz. Audio at other sample rates is resampled."""
    buckets: tuple[tuple[float, int], ...] = ((2.0, 32), (4.0, 16), (6.0, 12), (9.0, 8))
    """Length buckets, as pairs of maximum duration in seconds and global batch size (summed over
    all replicas). Extra buckets are added for longer recordings, unless `on-error skip` is set,
    which drops them."""
    normalization: Literal["recording", "running", "side"] = "recording"
    """Statistics used for feature normalization: per `recording`, `running` (for streaming), or per
    conversation `side` (transducers only). A side consists of all manifest segments from the same
    file and channel."""
    # With `sample_rate` and `normalization`, the next four are the fields of `speech.Features`. A
    # run takes them from its initial model.
    num_filters: tyro.conf.Suppress[int] = 40
    """Number of mel filters."""
    deltas: tyro.conf.Suppress[bool] = True
    """Whether first and second differences over time are appended."""
    stack: tyro.conf.Suppress[int] = 2
    """Number of consecutive frames that are joined into one."""
    skip: tyro.conf.Suppress[int | None] = None
    """Frames from one stack to the next; by default `stack`."""
    rounds_samples: tyro.conf.Suppress[bool] = True
    """Whether wideband features are those of 16-bit samples; see `features.definition`. A run keeps
    the setting that it started with."""
    speed: tuple[float, float] = (0.85, 1.15)
    """Range of speed perturbation factors. (1, 1) disables speed perturbation."""
    tempo: tuple[float, float] = (1.0, 1.0)
    """Range of tempo perturbation factors, for example 0.9 1.1. Tempo changes preserve the
    pitch."""
    join_probability: float = 0.2
    """Probability of concatenating a recording with others into a longer example."""
    spliced: float = 1.0
    """Number of extra sentences spliced together from aligned words, per recording. Requires a
    corpus with word timestamps."""
    split_by: Literal["speakers", "texts"] | None = None
    """How to group recordings when the manifest has no `split` column; a group always stays in one
    split. `speakers` groups by speaker (by recording if no speakers are listed), and `texts` groups
    identical transcripts. Defaults to `speakers`, or to the choice of an initial model that was
    trained on the same manifest."""
    letters: str | None = None
    """Output character set. Defaults to the initial model's characters, or else the corpus's."""
    table_rules: tyro.conf.Suppress[TableRules] = CURRENT_RULES
    """Version of the manifest parsing rules. A run keeps the version that it started with."""
    whole_recordings: tyro.conf.Suppress[bool] = True
    """Whether concatenated files and MP3 files are read to the end. A run keeps the setting that it
    started with."""
    learned: tyro.conf.Suppress[str] = field(default="", compare=False, repr=False)
    """In a model's file, the record of its training recordings; see `corpora.learned`."""
    replicas: bool = False
    """Use fixed speed and tempo factors instead of random ones: each epoch includes every recording
    once unchanged, and once at each end of the speed and tempo ranges."""
    shortest_first: bool = False
    """Sort each epoch from the shortest recordings to the longest (a curriculum)."""

    def __post_init__(self):
        low, high = limits.MODEL_RATES
        if not low <= self.sample_rate <= high:
            raise ValueError(f"`sample_rate` must be {low} to {high} Hz, got {self.sample_rate}.")

    @property
    def text_language(self) -> str:
        """The language code of the texts; a run has settled `language` when it began."""
        return self.language or "en"


@dataclass(frozen=True)
class LengthPerturbationConfig:
    """Length perturbation: drops and inserts stacked 20 ms frames (see `length_perturbation`).

    The defaults delete 52% of a perturbed recording; with `as_published` 34%, as the paper's do.
    """

    probability: float = 0.0
    """Fraction of the recordings to perturb. 0 disables length perturbation."""
    drop_fraction: float = 0.1
    """Fraction of the frames at which a deletion starts."""
    drop_run: int = 7
    """Number of consecutive frames dropped per deletion."""
    insert_fraction: float = 0.1
    """Fraction of the remaining frames that are followed by an insertion."""
    insert_run: int = 3
    """Number of all-zero frames per insertion."""
    drawn_runs: bool = False
    """Sample each deletion and insertion length at random, from 1 to `drop_run` or `insert_run`."""
    stop_step: int | None = None
    """Step at which length perturbation stops, so that the final epochs see complete recordings."""
    start_step: int = 0
    """Step at which length perturbation starts."""
    as_published: bool = False
    """Follow arXiv:2203.15176: deletion and insertion are each applied with `probability`, with
    random lengths. For a transducer, the 10 ms log-mel frames are then perturbed before noise and
    masking."""


@dataclass(frozen=True)
class SequenceNoiseConfig:
    """Sequence noise injection: adds the scaled mel energies of another recording of the batch."""

    probability: float = 0.0
    """Fraction of the recordings to add noise to. 0 disables sequence noise."""
    weight: float = 0.4
    """Scale factor for the mel energies of the added recording. The default follows
    arXiv:2103.09935."""


@dataclass(frozen=True)
class AugmentationConfig:
    """SpecAugment, additive noise and length perturbation."""

    num_time_masks: int = 4
    """Number of time masks per recording."""
    max_time_width: int = 20
    """Maximum width of a time mask, in 10 ms frames."""
    max_time_fraction: float = 0.1
    """Maximum width of a time mask, as a fraction of the recording."""
    num_frequency_masks: int = 2
    """Number of frequency masks per recording."""
    max_frequency_width: int = 10
    """Maximum width of a frequency mask, in mel bins (or in channels, with a frozen encoder)."""
    length_perturb: LengthPerturbationConfig = field(default_factory=LengthPerturbationConfig)
    sequence_noise: SequenceNoiseConfig = field(default_factory=SequenceNoiseConfig)

    def check(self) -> None:
        """Raises `ValueError` for values out of range."""
        check_ranges(
            self,
            "augmentation.",
            fractions=(
                "length_perturb.probability",
                "length_perturb.drop_fraction",
                "length_perturb.insert_fraction",
                "sequence_noise.probability",
            ),
            at_least_0=(
                "length_perturb.drop_run",
                "length_perturb.insert_run",
                "length_perturb.start_step",
                "length_perturb.stop_step",
                "sequence_noise.weight",
            ),
        )


@dataclass(frozen=True)
class LabelNoiseConfig:
    """Label noise for the predictor's inputs and the targets (see `label_noise`)."""

    switchout: float = 0.0
    """SwitchOut temperature for the predictor's inputs, for example 0.5. 0 disables SwitchOut."""
    switchout_exact: bool = False
    """In SwitchOut, weight each Hamming distance by the exact number of sequences at that distance.
    This replaces many more labels."""
    scheduled_sampling: float = 0.0
    """Final fraction of predictor inputs that are sampled from a language model, for example 0.2.
    The language model is first trained on the training transcripts. 0 disables scheduled
    sampling."""
    ramp: Ramp = "linear"
    """How the scheduled sampling fraction changes during training."""
    language_model: LanguageModelConfig = field(
        default_factory=lambda: LanguageModelConfig(size=128, embedding_size=32)
    )
    language_model_steps: int = 300
    """Number of training steps for the language model used in scheduled sampling."""
    nbest: float = 0.0
    """Fraction of the targets replaced by a hypothesis from `alternatives`. 0 disables n-best label
    smoothing."""
    alternatives: str | None = None
    """JSON Lines file of n-best lists, written by `gossamer alternatives`."""
    stop_step: int | None = None
    """Step at which all label noise stops, so that the final epochs use clean labels."""
    start_step: int = 0
    """Step at which label noise starts."""
    switchout_bernoulli: bool = False
    """In SwitchOut, replace each of the U labels with probability n / U instead of replacing
    exactly n labels, as in arXiv:2108.10803."""
    top_k: int = 0
    """In scheduled sampling, sample from the k most likely labels given the perturbed prefix, for
    example 3. With `ramp constant`, this follows arXiv:2108.10803. 0 samples from all labels given
    the true prefix."""

    def check(self) -> None:
        """Raises `ValueError` for values out of range or missing alternatives."""
        check_ranges(
            self,
            "label_noise.",
            fractions=("scheduled_sampling", "nbest"),
            at_least_0=("switchout", "start_step", "stop_step", "top_k"),
            at_least_1=("language_model_steps",),
        )
        if self.switchout_exact and self.switchout_bernoulli:
            raise ValueError(
                "`label_noise.switchout_exact` and `label_noise.switchout_bernoulli` are two forms "
                "of SwitchOut; choose one."
            )
        if self.nbest and self.alternatives is None:
            raise ValueError(
                "`label_noise.nbest` needs alternatives; name their file with "
                "`--label-noise.alternatives`."
            )


@dataclass(frozen=True)
class OptimizerConfig:
    """Optimizer (default: AdamW with a one-cycle schedule and global-norm gradient clipping)."""

    steps: int = 2600
    """Number of training steps. Each replica performs one update per step."""
    peak_learning_rate: Annotated[float, spellings.LEARNING_RATE] = 5e-3
    """Peak learning rate, reached at the end of warm-up."""
    warmup: float = 0.15
    """Fraction of the training steps used for learning rate warm-up."""
    weight_decay: float = 1e-2
    """Decoupled weight decay, applied to the weight matrices."""
    clip_norm: float = 5.0
    """Maximum global gradient norm. Larger gradients are scaled down."""
    ctc_weight: float = 0.3
    """Weight of the auxiliary CTC loss of the encoder."""
    ctc_steps: int = 0
    """Number of initial steps that use only the CTC loss, to initialize the encoder."""
    microbatches: int = 1
    """Number of gradient accumulation microbatches, to save memory. Must divide the per-replica
    batch size."""
    clip_rate: Annotated[float, tyro.conf.arg(name="quantizer-learning-rate")] = 1.0
    """Learning rate of the quantizers' clipping thresholds, relative to the weights' learning
    rate."""
    band: int = 0
    """Prune the transducer lattice to this many labels per frame around the CTC alignment, for
    example 16. This is faster on long recordings, and works best after CTC-only steps
    (`ctc-steps`). 0 disables pruning."""
    method: Literal["adamw", "sgd"] = "adamw"
    """Optimizer to use. `sgd` applies no weight decay."""
    momentum: float = 0.9
    """SGD momentum, or the decay rate of AdamW's first moment (b1)."""
    b2: float = 0.98
    """Decay rate of AdamW's second moment."""
    schedule: schedules.Knots = ()
    """Piecewise linear learning rate schedule that replaces the one-cycle schedule and `warmup`.
    Pass pairs of training progress (0 to 1) and multiplier of the peak learning rate. For example,
    0 0.1 0.3 1 1 0 is a triangular schedule."""

    def __post_init__(self):
        schedules.check(self.schedule)
        for name, decay in {"momentum": self.momentum, "b2": self.b2}.items():
            if not 0 <= decay < 1:
                raise ValueError(f"`optimizer.{name}` must be in [0, 1), got {decay}.")

    def check(self, data: DataConfig, learners: LearnersConfig) -> None:
        """Raises `ValueError` for invalid `ctc_steps`, `band` or `microbatches`.

        `ctc_steps` is the number of initial steps that train on the CTC loss alone. `band` prunes
        the transducer lattice around the CTC alignment, so it needs a positive `ctc_weight`.
        `microbatches` must divide each learner's share of every batch size in `data.buckets`.
        """
        if not 0 <= self.ctc_steps < self.steps:
            raise ValueError(
                f"`optimizer.ctc_steps` must be at least 0 and below `optimizer.steps`, got "
                f"{self.ctc_steps} of {self.steps}."
            )
        if self.ctc_steps and (self.ctc_weight < 0 or learners.asynchronous):
            raise ValueError(
                "`optimizer.ctc_steps` needs an `optimizer.ctc_weight` of at least 0 and a "
                f"synchronous engine, got {self.ctc_weight} and {learners.engine}; for "
                "asynchronous training train such a run first and name it by `--model`."
            )
        if self.band and (self.band < 2 or self.ctc_weight <= 0):
            raise ValueError(
                "`optimizer.band` must be 0, or at least 2 with a positive `optimizer.ctc_weight`, "
                f"got {self.band} and {self.ctc_weight}."
            )
        for _, batch_size in data.buckets:
            if self.microbatches < 1 or (batch_size // learners.number) % self.microbatches != 0:
                raise ValueError(
                    "`optimizer.microbatches` must be positive and divide a learner's rows of every"
                    f" bucket, got {self.microbatches} for {batch_size // learners.number} of "
                    f"{batch_size} rows; change it or `--data.buckets`."
                )


@dataclass(frozen=True)
class SpeechConfig:
    """Transducer training options."""

    data: DataConfig = field(default_factory=DataConfig)
    model: TransducerConfig = field(default_factory=lambda: PRESETS["small"])
    augmentation: AugmentationConfig = field(default_factory=AugmentationConfig)
    label_noise: LabelNoiseConfig = field(default_factory=LabelNoiseConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    learners: LearnersConfig = field(default_factory=LearnersConfig)
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    start_from: Annotated[str | None, spellings.MODEL] = None
    """Trained model to initialize from, including its character set and layer sizes: `prompts`
    (bundled), a finished run folder or a packed model file. Defaults to random initialization."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Precision of matmuls and activations in training. Weights, LSTM states, losses and inference
    stay in float32."""
    quantize: PolicyName | None = None
    """Quantization policy for quantization-aware training (QAT), which starts after calibration.
    Works best from a trained `--model`."""
    seed: int = 0
    """Random seed for initialization, data order and all other randomness."""
    log_every: int = 20
    """Steps between log lines."""
    validate_every: int = 500
    """Steps between evaluations on the validation set."""
    checkpoint_every: int = 250
    """Steps between checkpoints."""
