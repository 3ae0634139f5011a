"""The hybrids of three papers as presets of ``gossamer train hybrid``; without JAX, for quick help.

Layers, batches and learning rates are the papers'. Their inputs are not: they have 140 or 260
features with fMLLR and i-vectors, and we have 240 log-mel features for each 20 ms. Our states come
from a flat start. The papers name no momentum, gradient clipping or augmentation, so there is none.

References:
    Fasoli et al., 2021, arXiv:2108.12074, sections 2 and 3.3.
    Cui et al., 2021, arXiv:2110.11199, section IV.
    Zhang et al., 2021, arXiv:2112.01433, section 4 and appendix D.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from . import schedules
from .hybrid import PRESETS, SEGMENT_FRAMES, AcousticModelConfig, HybridRun
from .run import AugmentationConfig, DataConfig, LearnersConfig, OptimizerConfig


class _Corpus(NamedTuple):
    manifest: str  # see docs/data.md
    hours: int


_SWB300 = _Corpus("swb/switchboard.tsv", 262)
_SWB2000 = _Corpus("swb2000/switchboard.tsv", 1975)  # prepared with `--fisher-audio`

_SEGMENT_SECONDS = 0.02 * SEGMENT_FRAMES
_FILL = 0.75  # of a bucket that is twice as long as the one before, on average
_BASE_RATE = 0.1  # of a single learner
_NO_CLIPPING = 1e30  # a norm that no gradient reaches; JSON has no infinity

_ONE_LEARNER = LearnersConfig(number=1)


def _run(
    corpus: _Corpus,
    *,
    segments: int,
    epochs: int,
    model: AcousticModelConfig = PRESETS["2110.11199"],
    first_rate: float = _BASE_RATE,
    peak_rate: float = _BASE_RATE,
    learners: LearnersConfig = _ONE_LEARNER,
) -> HybridRun:
    """Builds a run of SGD that reaches its peak rate in ten epochs, and then anneals it.

    A batch is of whole recordings, which hold about `segments` segments over all learners.
    """
    buckets = tuple(
        (round(per_row * _SEGMENT_SECONDS / _FILL, 2), segments // per_row)
        for per_row in (2, 4, 8, 16, 32)
    )
    epoch_steps = round(3600 * corpus.hours / (segments * _SEGMENT_SECONDS))
    schedule = schedules.annealed(epochs, after=10, factor=0.5**0.5, start=first_rate / peak_rate)
    return HybridRun(
        data=DataConfig(
            corpus=corpus.manifest,
            on_error="skip",
            buckets=buckets,
            speed=(1.0, 1.0),
            join_probability=0.0,
            spliced=0.0,
        ),
        model=model,
        augmentation=AugmentationConfig(num_time_masks=0, num_frequency_masks=0),
        optimizer=OptimizerConfig(
            steps=epochs * epoch_steps,
            peak_learning_rate=peak_rate,
            clip_norm=_NO_CLIPPING,
            method="sgd",
            momentum=0.0,
            schedule=schedule,
        ),
        learners=learners,
        pdfs=32_000,
        unroll=SEGMENT_FRAMES,
        order=4,
        log_every=100,
        checkpoint_every=min(epoch_steps, 2000),
    )


def _sixteen(**options: Any) -> LearnersConfig:
    return LearnersConfig(number=16, engine="auto", order="awc", **options)  # the papers' order


def _with_retraining(name: str, run: HybridRun) -> dict[str, HybridRun]:
    """Names a run of 20 epochs in float, and its fine-tuning in four bits for 10 more."""
    optimizer = replace(
        run.optimizer,
        steps=run.optimizer.steps // 2,
        peak_learning_rate=_BASE_RATE,
        schedule=schedules.HYBRID_RETRAINING,
    )
    retraining = replace(
        run, optimizer=optimizer, quantize="int4_bac", start_from=Path("runs", name)
    )
    return {name: run, f"{name}-bac": retraining}


_HMM300 = _run(_SWB300, segments=128, epochs=20, model=PRESETS["2108.12074-300"])
# The paper only says that this rate is scaled. The other two scale it from a batch of 256.
_HMM2000 = _run(
    _SWB2000,
    segments=4096,
    epochs=20,
    model=PRESETS["2108.12074-2000"],
    peak_rate=1.6,
    learners=_sixteen(algorithm="ssgd"),
)
_RINGS = _run(_SWB2000, segments=8192, epochs=16, first_rate=0.32, peak_rate=3.2)
# The smallest batch of its table 3 at which SSGD diverges.
_LARGE_BATCH = _run(_SWB300, segments=4096, epochs=20, model=PRESETS["2112.01433"], peak_rate=1.6)

_RUNS = {
    **_with_retraining("2108.12074-300", _HMM300),
    **_with_retraining("2108.12074-2000", _HMM2000),
    "2110.11199-single": _run(_SWB2000, segments=256, epochs=16),
    "2110.11199-fixed-ring": replace(_RINGS, learners=_sixteen(topology="ring")),
    "2110.11199-random-ring": replace(_RINGS, learners=_sixteen(topology="random_ring")),
    "2110.11199-delay-by-one": replace(_RINGS, learners=_sixteen(algorithm="delay_by_one")),
    "2112.01433-dpsgd": replace(_LARGE_BATCH, learners=_sixteen(topology="random_matching")),
    "2112.01433-ssgd": replace(_LARGE_BATCH, learners=_sixteen(algorithm="ssgd")),
}
RUNS = {name: replace(run, run=Path("runs", name)) for name, run in _RUNS.items()}
