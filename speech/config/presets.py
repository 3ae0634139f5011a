"""Presets of ``gossamer train transducer``."""

from dataclasses import replace
from typing import NamedTuple

from . import four_bit_presets, paper_presets
from .language_model import LanguageModelConfig
from .run import (
    AugmentationConfig,
    DataConfig,
    LabelNoiseConfig,
    LearnersConfig,
    LengthPerturbationConfig,
    OptimizerConfig,
    SequenceNoiseConfig,
    SpeechConfig,
)
from .transducer import PRESETS


class NamedConfig(NamedTuple):
    """A configuration and what it is for."""

    description: str
    config: SpeechConfig


_SINGLE = SpeechConfig(
    data=DataConfig(buckets=((2.0, 16), (4.0, 8), (6.0, 6), (9.0, 4))),
    optimizer=OptimizerConfig(steps=3600),
    learners=LearnersConfig(number=1),
    validate_every=900,
)
_NO_MASKS = AugmentationConfig(num_time_masks=0, num_frequency_masks=0)

# No waveform perturbation, so that the frozen encoder processes each recording once.
_ENGLISH = SpeechConfig(
    data=DataConfig(
        corpus="speakers.tsv",
        buckets=((3.2, 20), (5.0, 14), (9.0, 8), (16.0, 5), (20.5, 4)),
        speed=(1.0, 1.0),
        join_probability=0.0,
        spliced=0.0,
    ),
    model=PRESETS["english"],
    augmentation=AugmentationConfig(num_time_masks=2, max_time_width=10, max_frequency_width=48),
    optimizer=OptimizerConfig(
        steps=4500, peak_learning_rate=4e-3, warmup=0.03, ctc_steps=250, band=16
    ),
    learners=LearnersConfig(number=1),
    validate_every=900,
)

_CLEAN_STEP = 72_000  # the last two epochs of `_SWB300` have no noise in lengths or labels

# A mixture of ours, which is no row of any paper (`paper_presets` has those): a fifth of the steps
# of arXiv:2103.09935, with our variants of length perturbation and label noise all at once. The
# list comes from `gossamer corpus switchboard swb ...`; an epoch is about 4,000 steps.
_SWB300 = SpeechConfig(
    data=DataConfig(
        corpus="swb/switchboard.tsv",
        on_error="skip",
        buckets=((2.0, 64), (4.0, 64), (6.0, 64), (9.0, 64), (12.0, 64), (18.0, 64)),
        speed=(0.9, 1.1),
        tempo=(0.9, 1.1),
        join_probability=0.0,
        spliced=0.0,
    ),
    model=PRESETS["paper"],
    augmentation=AugmentationConfig(
        num_time_masks=2,
        max_time_width=70,
        max_time_fraction=0.2,
        num_frequency_masks=2,
        max_frequency_width=8,  # of 40 filters, as 15 of 80
        # The values of arXiv:2203.15176, table 1.
        length_perturb=LengthPerturbationConfig(
            probability=0.7,
            drop_fraction=0.1,
            insert_fraction=0.1,
            drawn_runs=True,
            stop_step=_CLEAN_STEP,
        ),
        sequence_noise=SequenceNoiseConfig(probability=0.8, weight=0.4),
    ),
    label_noise=LabelNoiseConfig(
        switchout=0.5,
        scheduled_sampling=0.2,
        language_model=LanguageModelConfig(size=256, embedding_size=64),
        language_model_steps=5000,
        stop_step=_CLEAN_STEP,
    ),
    optimizer=OptimizerConfig(steps=80_000, peak_learning_rate=5e-4, warmup=0.3, ctc_steps=4000),
    learners=LearnersConfig(number=1),
    log_every=100,
    validate_every=4000,
    checkpoint_every=2000,
)

CONFIGS = {
    "demo": NamedConfig(
        "Four replicas in a gossip ring, simulated on the CPU. Takes less than ten minutes.",
        SpeechConfig(
            # A short run has no time to overfit; augmentation and dropout only slow it down.
            data=DataConfig(
                buckets=((2.0, 32), (4.5, 16), (9.0, 8)),
                speed=(0.95, 1.05),
                join_probability=0.0,
                spliced=0.0,
            ),
            model=replace(PRESETS["tiny"], dropout=0.0, embedding_dropout=0.0, dropconnect=0.0),
            augmentation=_NO_MASKS,
            optimizer=OptimizerConfig(steps=720, peak_learning_rate=8e-3),
            validate_every=360,
        ),
    ),
    "small": NamedConfig(
        "Four replicas in a gossip ring, at the bundled model's size. Over an hour on two cores.",
        SpeechConfig(),
    ),
    "single": NamedConfig(
        "One replica with smaller batches. Takes 25 minutes on two CPU cores.",
        _SINGLE,
    ),
    "streaming": NamedConfig(
        "A streaming model for `gossamer transcribe --stream`, trained with one replica.",
        replace(
            _SINGLE,
            data=replace(_SINGLE.data, normalization="running"),
            model=PRESETS["streaming"],
        ),
    ),
    "speakers": NamedConfig(
        "One replica, on hours of multi-speaker audio in speakers.tsv. Takes hours on two cores.",
        replace(
            _SINGLE,
            data=DataConfig(
                corpus="speakers.tsv",
                buckets=((3.0, 40), (5.0, 24), (8.0, 16), (13.0, 10), (16.0, 8), (20.5, 6)),
                speed=(0.9, 1.1),
                join_probability=0.0,
                spliced=0.0,
            ),
            model=replace(PRESETS["small"], encoder_layers=4, predictor_size=192, joiner_size=128),
            # CTC-only training for five epochs.
            optimizer=OptimizerConfig(steps=8000, peak_learning_rate=3e-3, ctc_steps=1500),
            validate_every=500,
        ),
    ),
    "english": NamedConfig(
        "Trains a streaming transducer on speakers.tsv, using the frozen encoder of the bundled "
        "`english` model. Takes an hour.",
        _ENGLISH,
    ),
    "english-quantized": NamedConfig(
        "4-bit QAT of the `english` preset's transducer: calibration, then 300 training steps.",
        replace(
            _ENGLISH,
            optimizer=OptimizerConfig(steps=300, peak_learning_rate=4e-4, band=16),
            start_from="runs/english",
            quantize="int4_paper",
        ),
    ),
    "synthetic": NamedConfig(
        "Stage 1 of the bundled model: trains on synthetic speech (docs/experiments/speech.md).",
        replace(
            _SINGLE,
            # Voices and channels vary enough; augmentation and dropout delay convergence.
            data=replace(
                _SINGLE.data,
                corpus="spoken/human.tsv",
                speed=(0.95, 1.05),
                join_probability=0.0,
                spliced=0.0,
            ),
            model=replace(_SINGLE.model, dropout=0.0, embedding_dropout=0.0, dropconnect=0.0),
            augmentation=_NO_MASKS,
        ),
    ),
    "adapted": NamedConfig(
        "Stage 2: adapts `synthetic` to the telephone prompts' speaker. Takes 30 minutes.",
        replace(
            _SINGLE,
            optimizer=OptimizerConfig(steps=2700, peak_learning_rate=4e-3),
            start_from="runs/synthetic",
        ),
    ),
    "refined": NamedConfig(
        "Final stage, without SpecAugment (run twice for the bundled model). Takes 6 minutes.",
        replace(
            _SINGLE,
            augmentation=_NO_MASKS,
            optimizer=OptimizerConfig(steps=700, peak_learning_rate=2e-3),
            start_from="runs/single",
            validate_every=700,
        ),
    ),
    "quantized": NamedConfig(
        "4-bit QAT of the bundled model: calibration, then 200 training steps. Use --quantize for "
        "other bit widths.",
        replace(
            _SINGLE,
            augmentation=_NO_MASKS,
            optimizer=OptimizerConfig(steps=200, peak_learning_rate=1e-3),
            start_from="prompts",
            quantize="int4_paper",
            validate_every=200,
        ),
    ),
    "paper": NamedConfig(
        "The arXiv:2103.09935 architecture with our own recipe, for a GPU and a larger corpus.",
        SpeechConfig(
            model=PRESETS["paper"],
            optimizer=OptimizerConfig(steps=50_000, peak_learning_rate=5e-4, warmup=0.3),
            learners=LearnersConfig(number=8),
        ),
    ),
    "paper_swb300": NamedConfig(
        "A short GPU run of the `paper` architecture on 300-hour Switchboard, with several "
        "regularizers combined.",
        _SWB300,
    ),
    **{name: NamedConfig(*row) for name, row in paper_presets.ROWS.items()},
    **{name: NamedConfig(*row) for name, row in four_bit_presets.ROWS.items()},
}
