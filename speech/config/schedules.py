"""The learning rate schedules of the papers on speech, as knots; without JAX, for quick help.

A knot is a fraction of the run's steps, with the factor of the peak rate there. Straight lines join
the knots, and two knots at the same fraction make a jump. So a schedule stretches with its run.
"""

import itertools
import math

Knots = tuple[tuple[float, float], ...]


def annealed(epochs: int, *, after: int, factor: float, start: float = 1.0) -> Knots:
    """Returns a schedule that is multiplied by `factor` at each epoch from `after` on.

    Four epochs with ``after=2`` and ``factor=0.5`` have the factors 1, 1, 0.5 and 0.25.

    Args:
        epochs: of the whole run.
        after: epochs before the first such decay.
        factor: multiplier of each decay.
        start: the initial learning rate, as a fraction of the peak; it rises to the peak until the
            first decay.
    """
    knots = [(0.0, start), (after / epochs, 1.0)]
    for num_decays, epoch in enumerate(range(after, epochs), start=1):
        # Two knots with the same factor keep the rate constant throughout an epoch.
        knots += [(epoch / epochs, factor**num_decays), ((epoch + 1) / epochs, factor**num_decays)]
    return tuple(knots)


def check(knots: Knots) -> None:
    """Raises `ValueError` unless the knots span a run in order; no knots at all are allowed."""
    if not knots:
        return
    fractions = [fraction for fraction, _ in knots]
    is_ordered = all(a <= b for a, b in itertools.pairwise(fractions))
    spans_run = (fractions[0], fractions[-1]) == (0, 1)
    if not (is_ordered and spans_run and all(0 <= factor < math.inf for _, factor in knots)):
        raise ValueError(
            "`optimizer.schedule` must have fractions of the run that rise from 0 to 1, each with "
            f"a factor of at least 0, as in 0 0.1 0.3 1 1 0; got {knots}."
        )


# Quantization-aware fine-tuning takes half of the 20 epochs in float (arXiv:2108.12074, 3.3, 4.1).
RETRAINING_EPOCHS = 10
# The paper calls this decay linear, by a factor of 0.5. We halve the rate after each epoch, since
# its losses are said to settle within five to ten.
HYBRID_RETRAINING = annealed(RETRAINING_EPOCHS, after=1, factor=0.5)
# From 4e-4 to 1e-5 in eight epochs, and then constant. That the fall is straight is our guess.
TRANSDUCER_RETRAINING_RATE = 4e-4
_FLOOR = 1e-5 / TRANSDUCER_RETRAINING_RATE
TRANSDUCER_RETRAINING: Knots = ((0.0, 1.0), (8 / RETRAINING_EPOCHS, _FLOOR), (1.0, _FLOOR))
