"""The sizes of the study that the four papers on speech share."""

import dataclasses


@dataclasses.dataclass(frozen=True)
class Plan:
    """Each fold of speakers trains with a seed of its own, so intervals cover both."""

    speakers: int  # of the generated recordings
    folds: int
    buckets: int  # shapes of batches
    cells: int  # of each direction of an LSTM layer
    first_epochs: int  # without regularizers, shared by all trainings of a fold
    epochs: int  # after those
    retraining_epochs: int  # in four bits, and likewise in float
    text_epochs: int  # of a language model
    as_published: bool = False  # the regularizers' forms and strengths; else our variants, tuned
    hybrid_folds: int = 2  # that are tested, of at most five
    hybrid_epochs: int = 1  # of a hybrid's retraining; it has twice as many in float
    repetitions: int = 1  # of the whole cross-validation, each with new seeds


SHORT = Plan(
    speakers=40,
    folds=3,
    buckets=1,
    cells=48,
    first_epochs=20,
    epochs=14,
    retraining_epochs=3,
    text_epochs=6,
    as_published=True,
    hybrid_folds=3,
    hybrid_epochs=4,
)
FULL = Plan(
    speakers=96,
    folds=8,
    buckets=4,
    cells=64,
    first_epochs=8,
    epochs=18,
    retraining_epochs=3,
    text_epochs=6,
    hybrid_folds=5,
    hybrid_epochs=2,
)
