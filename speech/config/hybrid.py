"""Configurations of hybrid recognizers and their acoustic models; without JAX, for quick help.

A hybrid's targets are the HMM states that an alignment assigns to the frames. `start_from` is the
option `--model`. A conversation side is one channel of one file.
"""

import dataclasses
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

import tyro

from ...core import spellings
from .field_checks import check_preset, check_ranges
from .run import (
    AugmentationConfig,
    CompressionConfig,
    DataConfig,
    LearnersConfig,
    OptimizerConfig,
    PolicyName,
    SpeechConfig,
)

Encoder = Literal["lstm", "whisper-tiny", "whisper-base"]
SEGMENT_FRAMES = 21  # over which the papers unroll their LSTMs

# Policies that learn or fix the activations' clipping thresholds; arXiv:2108.12074 trains with them
# from scratch.
_FROM_SCRATCH = ("int4_pact", "int4_bac", "int4_bac_float_first")


@dataclass(frozen=True)
class AcousticModelConfig:
    """Acoustic model architecture and regularization."""

    layers: int = 6
    """Number of bidirectional LSTM layers."""
    size: int = 512
    """Hidden size of each LSTM layer, per direction."""
    bottleneck: int = 256
    """Size of the linear layer before the output."""
    dropout: float = 0.2
    """Dropout rate between layers."""
    dropconnect: float = 0.0
    """DropConnect rate for the recurrent weights. The mask is sampled once per batch."""
    frames_per_step: int = 1
    """Consecutive frames processed per LSTM step; 2 halves the compute time."""
    encoder: Encoder = "lstm"
    """Encoder type: a bidirectional LSTM, or a pretrained Whisper encoder from the Hugging Face
    Hub. A Whisper encoder ignores all other options in this group except `dropout`."""

    def __post_init__(self):
        check_ranges(self, positive=("layers", "size", "bottleneck", "frames_per_step"))

    @staticmethod
    def preset(name: str) -> "AcousticModelConfig":
        """Returns the sizes and dropout rates of a paper's DBLSTM, or of a small one.

        Args:
            name: "2110.11199" or "2112.01433" for the DBLSTM of that arXiv paper;
                "2108.12074-300" or "2108.12074-2000" for that paper's models of 300 and 2,000
                hours; "tiny" or "small" for training on a CPU. Change single fields with
                `dataclasses.replace`.

        Example:
            >>> config = gossamer.speech.AcousticModelConfig.preset("2110.11199")
            >>> config.layers, config.size, config.bottleneck
            (6, 512, 256)
        """
        check_preset(name, PRESETS)
        return PRESETS[name]


PRESETS = {
    "tiny": AcousticModelConfig(layers=2, size=96, bottleneck=64, dropout=0.1),
    "small": AcousticModelConfig(layers=3, size=192, bottleneck=128, dropconnect=0.2),
    # The sizes of arXiv:2110.11199: 43 M parameters with its 32,000 states and 260 features.
    "paper": AcousticModelConfig(),
    "2110.11199": AcousticModelConfig(dropout=0.0),
    "2112.01433": AcousticModelConfig(dropout=0.0),
    # In section 4.1 of this paper, dropout scales the bound of 1 to 1.3.
    "2108.12074-300": AcousticModelConfig(layers=4, dropout=0.25),
    "2108.12074-2000": AcousticModelConfig(dropout=0.25),
}


@dataclass(frozen=True)
class HybridRun:
    """Hybrid model training options."""

    data: DataConfig = field(
        default_factory=lambda: DataConfig(speed=(0.9, 1.1), join_probability=0.0)
    )
    model: AcousticModelConfig = field(default_factory=lambda: PRESETS["small"])
    augmentation: AugmentationConfig = field(default_factory=AugmentationConfig)
    optimizer: OptimizerConfig = field(
        default_factory=lambda: OptimizerConfig(steps=1200, peak_learning_rate=4e-3)
    )
    learners: LearnersConfig = field(default_factory=lambda: LearnersConfig(number=1))
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    lexicon: str = "cmu"
    """Pronunciation lexicon: `cmu` (the CMU dictionary, installed with the `hybrid` extra),
    `graphemic` (letters as phones, for any language), or a file with one word and its phones per
    line."""
    states: int = 2
    """Number of HMM states per phone. Each state lasts at least 20 ms."""
    pdfs: int = 400
    """Number of tied HMM states. 0 disables state tying."""
    rounds: int = 10
    """Number of flat-start alignment iterations, run first with context-independent states and then
    with tied states."""
    flat_recordings: int = 20_000
    """Maximum number of recordings used for the flat start. All recordings are aligned
    afterwards."""
    realignments: int = 0
    """Number of times that the network realigns the data, at equal intervals during training."""
    unroll: int = 0
    """Train on segments of this many frames (21 in arXiv:2110.11199); 0 uses whole recordings."""
    mmi: float = 0.0
    """Weight of lattice-free MMI in the loss; cross-entropy gets the remaining weight. Requires
    `--model`."""
    mmi_scale: float = 0.5
    """Acoustic scale of lattice-free MMI."""
    order: int = 3
    """Order of the word n-gram model estimated from the training transcripts."""
    start_from: Annotated[Path | None, spellings.MODEL] = None
    """Finished float run to initialize from. Its layer sizes, lexicon, HMM states and alignment are
    reused, except that the sizes are ignored if `--model.encoder` selects a Whisper encoder that
    the run lacks. Also accepts an export or the bundled `english`; these may be quantized, and keep
    their vocabulary."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Precision of matmuls and activations in training. Weights, LSTM states, losses and inference
    stay in float32."""
    quantize: PolicyName | None = None
    """Quantization policy for quantization-aware training (QAT), which starts after calibration.
    Requires `--model`, except for `int4_pact` and the `int4_bac` policies."""
    seed: int = 0
    """Random seed for initialization, data order and all other randomness."""
    log_every: int = 20
    """Steps between log lines."""
    checkpoint_every: int = 150
    """Steps between checkpoints."""
    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Run folder. Defaults to `runs/hybrid`, or to `runs/PRESET` for a preset from a paper."""
    frozen_layers: int = 0
    """Freeze this many of the lowest Whisper encoder layers, along with the convolutions. A frozen
    layer takes a third of the time of a trainable layer."""
    interpolation: float = 1.0
    """Interpolation between the original weights (0) and the fine-tuned weights (1) in the final
    model. Lower values reduce forgetting on other speakers."""
    keeps_scales: tyro.conf.Suppress[bool] = True
    """Whether a quantized export's weights keep their scales. The scales are parameters, which the
    checkpoints of runs from before release 0.12.0 lack."""

    @property
    def speech(self) -> SpeechConfig:
        """This run as a transducer config, to reuse its optimizer and learners."""
        return SpeechConfig(
            data=self.data,
            augmentation=self.augmentation,
            optimizer=self.optimizer,
            learners=self.learners,
            compression=self.compression,
            log_every=self.log_every,
        )

    @property
    def folder(self) -> Path:
        """The run folder."""
        return Path(self.run or "runs/hybrid")

    def check(self) -> None:
        """Raises `ValueError`, with the option's name, for an invalid combination of options.

        Options are invalid if they are out of range, exclude each other, or would misalign frames
        and targets. The nested configurations are checked last.
        """
        check_ranges(
            self,
            at_least_1=("states", "rounds", "flat_recordings"),
            at_least_0=("unroll", "pdfs", "realignments", "frozen_layers"),
        )
        if self.data.normalization == "side":
            raise ValueError("`data.normalization` side is for transducers; take recording.")
        if not 1 <= self.order <= 9:
            raise ValueError(f"`order` must lie in 1..9, got {self.order}.")
        if self.optimizer.steps <= self.realignments:
            raise ValueError(
                f"`optimizer.steps` must be more than `realignments`, got {self.optimizer.steps} "
                f"and {self.realignments}."
            )
        if not 0 <= self.mmi <= 1 or not self.mmi_scale > 0:
            raise ValueError(
                f"`mmi` must lie in 0..1 and `mmi_scale` be positive, got {self.mmi} and "
                f"{self.mmi_scale}."
            )
        if not 0 < self.interpolation <= 1 or (self.interpolation < 1 and not self.start_from):
            raise ValueError(
                f"`interpolation` must lie in (0, 1], and be 1 without `--model`, got "
                f"{self.interpolation}."
            )
        if self.mmi and self.start_from is None:
            raise ValueError(
                "`--mmi` needs a model trained with cross-entropy; train one and name it with "
                "`--model`."
            )
        if self.mmi and (self.unroll or self.realignments):
            raise ValueError(
                "`--mmi` trains on whole recordings and keeps their alignment; `unroll` and "
                f"`realignments` must be 0, got {self.unroll} and {self.realignments}."
            )
        if self.lexicon == "cmu" and self.data.text_language != "en":
            raise ValueError("`lexicon` cmu is English; choose graphemic.")
        if self.quantize not in (None, *_FROM_SCRATCH) and self.start_from is None:
            raise ValueError(
                "`--quantize` needs a trained float model; name its run with `--model`."
            )
        if self.quantize is not None and self.realignments:
            raise ValueError(
                f"`realignments` must be 0 with `--quantize`, which starts from float weights, "
                f"got {self.realignments}."
            )
        if self.data.replicas or self.data.shortest_first:
            raise ValueError(
                "`data.replicas` and `data.shortest_first` are for transducers; leave them out."
            )
        # Augmentations that move frames away from their targets, with their values for off.
        misaligning = {
            "data.tempo": (self.data.tempo, (1.0, 1.0)),
            "data.join_probability": (self.data.join_probability, 0.0),
            "augmentation.length_perturb.probability": (
                self.augmentation.length_perturb.probability,
                0.0,
            ),
        }
        for name, (value, off) in misaligning.items():
            if value != off:
                raise ValueError(
                    f"`{name}` must be {off} for a hybrid, whose frames have targets of their "
                    f"own, got {value}; use `data.speed`, which moves both."
                )
        self.learners.check()
        self.compression.check(self.learners)
        self.augmentation.check()
        self.optimizer.check(self.data, self.learners)


_SPEAKERS = DataConfig(
    corpus="speakers.tsv",
    buckets=((3.0, 40), (5.0, 24), (8.0, 16), (13.0, 10), (16.0, 8), (18.5, 8)),
    speed=(0.9, 1.1),
    join_probability=0.0,
    spliced=0.0,
)

_UNMASKED = AugmentationConfig(num_time_masks=0, num_frequency_masks=0)
_ADAPTED = HybridRun(
    data=dataclasses.replace(
        _SPEAKERS,
        corpus="prompts",
        buckets=((1.5, 16), (3.0, 8), (6.0, 4), (12.0, 2)),
        speed=(1.0, 1.0),
    ),
    augmentation=_UNMASKED,
    optimizer=OptimizerConfig(steps=100, peak_learning_rate=2e-4, clip_norm=1.0),
    mmi=0.8,
    mmi_scale=0.3,
    start_from=Path("english"),
    log_every=10,
    checkpoint_every=25,
)

RUNS = {
    "small": HybridRun(),
    # Many speakers, 5 to 50 hours of speech: 20 epochs over 7.5 hours take hours on two cores.
    "speakers": HybridRun(
        data=_SPEAKERS,
        model=AcousticModelConfig(
            layers=3, size=320, bottleneck=192, dropconnect=0.2, frames_per_step=2
        ),
        optimizer=OptimizerConfig(steps=6000, peak_learning_rate=3e-3),
        pdfs=1200,
    ),
    # Many speakers, with a pretrained encoder, whose hidden states degrade under dropout.
    "whisper": HybridRun(
        data=dataclasses.replace(
            _SPEAKERS,
            buckets=((3.0, 10), (4.0, 8), (5.5, 6), (8.0, 4), (12.0, 3), (14.5, 2), (16.5, 2)),
            speed=(1.0, 1.0),
        ),
        model=AcousticModelConfig(encoder="whisper-base", dropout=0.0),
        augmentation=_UNMASKED,
        optimizer=OptimizerConfig(steps=700, peak_learning_rate=2e-4, clip_norm=1.0),
        pdfs=1200,
        frozen_layers=3,
    ),
    # Adapts the bundled recognizer to a voice from a few minutes of recordings.
    "adapted": _ADAPTED,
    # Adapts it to a voice without forgetting other voices.
    "gentle": dataclasses.replace(_ADAPTED, frozen_layers=3, interpolation=0.3),
    # Adapts it in 4 bits, by four replicas on a ring; only short recordings, to compile once.
    "demo": dataclasses.replace(
        _ADAPTED,
        data=dataclasses.replace(_ADAPTED.data, buckets=((3.0, 8),), on_error="skip"),
        optimizer=OptimizerConfig(steps=40, peak_learning_rate=5e-4, clip_norm=1.0),
        learners=LearnersConfig(number=4),
        quantize="int4_weights",
        frozen_layers=5,
        log_every=2,
    ),
    "paper": HybridRun(model=PRESETS["paper"], pdfs=32_000, unroll=SEGMENT_FRAMES),
}
