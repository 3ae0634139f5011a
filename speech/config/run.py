"""Configuration of a transducer's training run, for the command line.

`presets` has named configurations; `speech.training.recipe` builds the training from them.
"""

from dataclasses import dataclass, field
from typing import Annotated, Literal

import tyro

from ...core import spellings
from ...core.files.table_rules import TableRules
from ...core.guards import limits, user_warnings
from ...core.learners_config import CompressionConfig, LearnersConfig
from . import schedules
from .field_checks import check_ranges
from .language_model import LanguageModelConfig
from .transducer import PRESETS, TransducerConfig

# See `networks.policies`. These four are of arXiv:2108.12074, and for LSTM networks alone.
LayerwisePolicyName = Literal["int4_sawb", "int4_pact", "int4_bac", "int4_bac_float_first"]
PolicyName = Literal[
    "int4_paper", "int4_max", "int4_weights", "int8", "int3", "int2", LayerwisePolicyName
]
Ramp = Literal["constant", "linear", "exponential", "inverse_sigmoid"]  # `label_noise`


@dataclass(frozen=True)
class DataConfig:
    """Corpus, audio and batches."""

    corpus: Annotated[str, spellings.RECORDINGS] = "prompts"
    """`prompts` (bundled telephone prompts) or the path of a list of recordings."""
    language: str = "en"
    """`en` spells digits and keeps a-z; any other code keeps all letters (manifests only)."""
    on_error: Literal["raise", "skip"] = "raise"
    """Raise an error for an unusable line of the list, or skip it with a warning."""
    sample_rate: int = 8000
    """Samples per second; other recordings are resampled."""
    buckets: tuple[tuple[float, int], ...] = ((2.0, 32), (4.0, 16), (6.0, 12), (9.0, 8))
    """Longest recording in seconds and recordings per batch (over all learners), per bucket. Longer
    recordings get buckets of their own; with `on-error skip` they are left out."""
    normalization: Literal["recording", "running", "side"] = "recording"
    """Normalize features by statistics of the whole recording, by running ones (streaming), or for
    transducers by those of its `side`: of all that the list cuts from the same file and channel."""
    speed: tuple[float, float] = (0.85, 1.15)
    """Range of the speed perturbation; (1, 1) turns it off."""
    tempo: tuple[float, float] = (1.0, 1.0)
    """Range of the tempo perturbation, which keeps the pitch, for instance 0.9 1.1."""
    join_probability: float = 0.2
    """Probability of joining a recording with others to a longer one."""
    spliced: float = 1.0
    """Sentences spliced from aligned words, per recording; needs a corpus with word times."""
    split_by: Literal["speakers", "texts"] | None = None
    """Unit that is never split if the list has no column `split`: a speaker (a recording if no
    speakers are named), or identical texts. The default is `speakers` for new runs."""
    letters: str | None = None
    """Output characters; by default those of the initial model, or else of the corpus."""
    table_rules: tyro.conf.Suppress[TableRules | None] = None
    """Edition of the rules by which the list is read, set when a run begins. Runs and recognizers
    up to release 0.3.0 have None, which stands for the rules of that release."""
    whole_recordings: tyro.conf.Suppress[bool | None] = field(default=None, compare=False)
    """Whether joined files and MP3 files are read to their end, set when a run begins. Runs and
    recognizers up to release 0.6.0 have None, and keep the samples that they began with."""
    replicas: bool = False
    """In place of drawing speed and tempo, have each recording in an epoch once as it is, and once
    at each end of the two ranges."""
    shortest_first: bool = False
    """Sort each epoch from the shortest recordings to the longest (a curriculum)."""

    def __post_init__(self):
        low, high = limits.MODEL_RATES
        if not low <= self.sample_rate <= high:
            raise ValueError(f"`sample_rate` must be {low} to {high} Hz, got {self.sample_rate}.")


@dataclass(frozen=True)
class LengthPerturbationConfig:
    """Stacked frames (of 20 ms) dropped and inserted, see `length_perturbation`.

    The defaults delete 52% of a perturbed recording; with `as_published` 34%, as the paper's do.
    """

    probability: float = 0.0
    """Fraction of the recordings to perturb; 0 turns it off."""
    drop_fraction: float = 0.1
    """Frames that start a deletion, per frame."""
    drop_run: int = 7
    """Frames of a deletion."""
    insert_fraction: float = 0.1
    """Frames followed by an insertion, per frame left."""
    insert_run: int = 3
    """Frames of an insertion, all zero."""
    drawn_runs: bool = False
    """Draw the length of each deletion and insertion, from 1 to `drop_run` or `insert_run`."""
    stop_step: int | None = None
    """Step from which on no length is perturbed, so that the last epochs see whole recordings."""
    start_step: int = 0
    """First step at which lengths are perturbed."""
    as_published: bool = False
    """As in arXiv:2203.15176: deleting and inserting each happen with `probability`, and runs are
    drawn. A transducer's log-mel frames (of 10 ms) are then perturbed before noise and masks."""


@dataclass(frozen=True)
class SequenceNoiseConfig:
    """Sequence noise injection: adds the scaled mel energies of another recording of the batch."""

    probability: float = 0.0
    """Fraction of the recordings to add noise to; 0 turns it off."""
    weight: float = 0.4
    """Factor of the other recording's energies; the default is that of arXiv:2103.09935."""


@dataclass(frozen=True)
class AugmentationConfig:
    """SpecAugment, additive noise and length perturbation."""

    num_time_masks: int = 4
    """Masks along time per recording."""
    max_time_width: int = 20
    """Longest time mask in frames of 10 ms."""
    max_time_fraction: float = 0.1
    """Longest time mask as a fraction of the recording."""
    num_frequency_masks: int = 2
    """Masks along frequency per recording."""
    max_frequency_width: int = 10
    """Widest frequency mask in mel filters, or in channels of a frozen encoder."""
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
    """Label noise in the predictor's input and in the targets, see `label_noise`."""

    switchout: float = 0.0
    """Temperature of SwitchOut on the predictor's inputs, for instance 0.5; 0 turns it off."""
    switchout_exact: bool = False
    """Weight each distance by its exact number of sequences, which replaces many more labels."""
    scheduled_sampling: float = 0.0
    """Scheduled sampling: final fraction of predictor inputs sampled from a language model, which
    is first trained on the training transcripts; for instance 0.2; 0 turns it off."""
    ramp: Ramp = "linear"
    """Schedule of that fraction over the run."""
    language_model: LanguageModelConfig = field(
        default_factory=lambda: LanguageModelConfig(size=128, embedding_size=32)
    )
    language_model_steps: int = 300
    """Training steps of that language model."""
    nbest: float = 0.0
    """N-best label smoothing: fraction of the targets replaced by a hypothesis from `alternatives`;
    0 turns it off."""
    alternatives: str | None = None
    """JSON Lines file of n-best lists, see `gossamer alternatives`."""
    stop_step: int | None = None
    """Step from which on labels get no noise of any kind, so that the last epochs are clean."""
    start_step: int = 0
    """First step at which labels get noise."""
    switchout_bernoulli: bool = False
    """As in arXiv:2108.10803: replace each of U labels with probability n / U, not exactly n."""
    top_k: int = 0
    """As in arXiv:2108.10803, with `ramp constant`: sample among this many likeliest labels after
    the perturbed prefix, for instance 3. With 0, from all labels after the true prefix."""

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
    """By default AdamW under a one-cycle schedule, with gradients clipped by their global norm."""

    steps: int = 2600
    """Training steps; each is one update per learner."""
    peak_learning_rate: Annotated[float, spellings.LEARNING_RATE] = 5e-3
    """Peak learning rate, reached after the fraction `warmup` of the steps."""
    warmup: float = 0.15
    """Fraction of the steps in which the learning rate rises to its peak."""
    weight_decay: float = 1e-2
    """Decoupled weight decay of the matrices."""
    clip_norm: float = 5.0
    """Largest gradient norm; larger gradients are scaled down."""
    ctc_weight: float = 0.3
    """Weight of the auxiliary CTC loss of the encoder."""
    ctc_steps: int = 0
    """CTC-only steps at the start, which initialize the encoder."""
    microbatches: int = 1
    """Gradient accumulation steps per learner's batch, to save memory; must divide its size."""
    clip_rate: Annotated[
        float, tyro.conf.arg(name="quantizer-learning-rate", aliases=["--optimizer.clip-rate"])
    ] = 1.0
    """Learning rate of the quantizers' clipping ranges, relative to that of the weights."""
    band: int = 0
    """Prune the transducer lattice to this many labels per frame around the CTC alignment, for
    instance 16: faster on long recordings, best after `ctc-steps`. 0 prunes nothing."""
    method: Literal["adamw", "sgd"] = "adamw"
    """The optimizer; `sgd` has no weight decay."""
    momentum: float = 0.9
    """Momentum of SGD, or the decay of AdamW's mean of gradients."""
    b2: float = 0.98
    """Decay of AdamW's mean of squared gradients."""
    schedule: schedules.Knots = ()
    """In place of the one-cycle schedule and `warmup`: pairs of a fraction of the steps and a
    factor of the peak rate, joined by straight lines. 0 0.1 0.3 1 1 0 is a triangle."""

    def __post_init__(self):
        schedules.check(self.schedule)
        for name, decay in {"momentum": self.momentum, "b2": self.b2}.items():
            if not 0 <= decay < 1:
                raise ValueError(f"`optimizer.{name}` must be in [0, 1), got {decay}.")

    def check(self, data: DataConfig, learners: LearnersConfig) -> None:
        """Raises `ValueError` for invalid `ctc_steps`, `band` or `microbatches`.

        `band` relies on the auxiliary CTC loss, so it needs a positive `ctc_weight`.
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
        for _, rows in data.buckets:
            if self.microbatches < 1 or rows // learners.number % self.microbatches:
                raise ValueError(
                    "`optimizer.microbatches` must be positive and divide a learner's rows of every"
                    f" bucket, got {self.microbatches} for {rows // learners.number} of {rows} rows"
                    "; change it or `--data.buckets`."
                )


@dataclass(frozen=True)
class SpeechConfig:
    """A complete speech training run."""

    data: DataConfig = field(default_factory=DataConfig)
    model: TransducerConfig = field(default_factory=lambda: PRESETS["small"])
    augmentation: AugmentationConfig = field(default_factory=AugmentationConfig)
    label_noise: LabelNoiseConfig = field(default_factory=LabelNoiseConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    learners: LearnersConfig = field(default_factory=LearnersConfig)
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    start_from: Annotated[str | None, spellings.START_MODEL] = None
    """Start from a trained recognizer, with its characters and sizes: `prompts` (bundled), a
    finished run's folder or a packed recognizer; by default initialization is random."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Precision of weight matmuls in training; accumulation, gates, softmax, the loss recursions
    and inference always use float32."""
    quantize: PolicyName | None = None
    """Train under fake quantization by a named policy, after calibration; best with `--model`."""
    seed: int = 0
    """Seed of the parameters, the data order and every random draw."""
    log_every: int = 20
    """Steps between log lines."""
    validate_every: int = 500
    """Steps between evaluations on the validation recordings."""
    checkpoint_every: int = 250
    """Steps between checkpoints."""


def warn_without_sides(data: DataConfig) -> None:
    """Warns if a model that normalizes by sides gets speech whose sides are not known."""
    if data.normalization == "side":
        user_warnings.warn(
            "this model normalizes by whole sides of conversations, but here each piece of speech "
            "is normalized alone, which may add errors; `gossamer evaluate` of a list takes sides."
        )
