"""The design of a sweep of gossip and synchronous SGD up to the papers' batch of 16 x 512 segments.

arXiv:2110.11199 and arXiv:2112.01433 claim that gossip converges at batch sizes and learning rates
at which synchronous SGD fails. The DBLSTM of our full experiments takes equally many steps at each
batch size, by the first paper's schedule, at the papers' peak rate of 3.2 and at half and twice
that. No rate is chosen, and a run that diverges is not repeated. The second paper's gossip
converges at twice the rate at which synchronous SGD first fails (table 3), so factors of two
resolve a gain of that size.

A gossip method *rescues* a setting if it converges on every split and synchronous SGD on none, and
*ruins* it in the opposite case. A method's claim holds if its rescues outnumber its ruins at
16 x 512. Synchronous SGD is the control: unless it converges on every split at one rate and on
none at another, the sweep has missed the papers' case, and is undecided.

The sweep takes eight CPU hours or more. Unlike those of `Trials`, its files therefore stay valid
when the code changes; each names its commit. After a change of what is measured, delete them.
"""

import itertools
import json
from pathlib import Path
from typing import Any, NamedTuple

from ...core.runs import data_digest
from ..recognizers.dblstm import AlignedSpeech
from ..trials import measure_into
from .workers import Arm, Recipe, Run, Training

WORKERS = 16
SEGMENTS = (16, 64, 256, 512)  # of a worker's batch
CONTROL = "synchronous"
GOSSIP = ("random pairs", "delay-by-one", "random ring", "fixed ring")
SCHEMES = (CONTROL, *GOSSIP)
PAPERS_RATE = 3.2  # the peak learning rate of both at 16 x 512
RATES = (PAPERS_RATE / 2, PAPERS_RATE, 2 * PAPERS_RATE)
SPLITS = 3
LAYERS, CELLS = 2, 24
EPOCH_STEPS = 25  # of each of the schedule's 16 epochs


class Trial(NamedTuple):
    """A training run of the sweep."""

    segments: int
    scheme: str
    rate: float
    split: int  # of the speakers; also the seed

    @property
    def file_name(self) -> str:
        """The name under which the trial is stored."""
        scheme = self.scheme.replace(" ", "-")
        return f"{WORKERS}x{self.segments}_{scheme}_rate-{self.rate:g}_split-{self.split}.json"


# Each trial's "origin", "cpu_seconds" and "result", which is that of `Training.in_lockstep`.
Records = dict[Trial, dict[str, Any]]


def list_trials() -> list[Trial]:
    """Returns all trials of the design."""
    return [Trial(*x) for x in itertools.product(SEGMENTS, SCHEMES, RATES, range(SPLITS))]


def read(folder: Path) -> Records:
    """Returns the trials that a folder has."""
    paths = {trial: folder / trial.file_name for trial in list_trials()}
    return {trial: json.loads(path.read_bytes()) for trial, path in paths.items() if path.exists()}


def list_missing(records: Records) -> list[Trial]:
    """Returns the trials that are left, the most telling first.

    Each split begins at the largest batch, with all methods at the papers' rate, or at twice that
    if the control converges there. The control at half of that rate follows, and then the rest from
    the cheapest on. So results change the order of the trials, but never which of them are made.
    """

    def is_telling(trial: Trial) -> bool:
        control = records.get(Trial(max(SEGMENTS), CONTROL, PAPERS_RATE, trial.split))
        rate = 2 * PAPERS_RATE if control and control["result"]["converged"] else PAPERS_RATE
        rates = (rate, rate / 2) if trial.scheme == CONTROL else (rate,)
        return trial.segments == max(SEGMENTS) and trial.rate in rates

    def place(trial: Trial) -> tuple[Any, ...]:
        scheme = SCHEMES.index(trial.scheme)
        return trial.split, not is_telling(trial), trial.segments, -trial.rate, scheme

    return sorted((trial for trial in list_trials() if trial not in records), key=place)


def measure(trial: Trial, aligned: AlignedSpeech, folder: Path) -> None:
    """Makes a trial, and adds its file to a folder whose trials are of the same data."""
    data = _identify(aligned)
    for record in read(folder).values():
        if record["result"]["data"] != data:
            raise ValueError(
                f"the trials in {folder} are of other utterances or speakers than "
                f"{aligned.speakers.name}; give the manifest that the sweep began with."
            )
    batch = WORKERS * trial.segments
    training = Training(Recipe(LAYERS, CELLS, epoch=EPOCH_STEPS * batch), aligned, is_pilot=False)
    arm = Arm(trial.scheme, WORKERS, batch)

    def train(runs: list[Run]) -> list[dict[str, Any]]:
        return [result | {"data": data} for result in training.in_lockstep(arm, runs)]

    folder.mkdir(parents=True, exist_ok=True)
    measure_into(train, [Run(trial.split, trial.rate)], [folder / trial.file_name])


def _identify(aligned: AlignedSpeech) -> str:
    """Returns a digest of who says what. The samples would depend on the user's resampler."""
    speakers = aligned.speakers
    utterances = sorted(zip(speakers.numbers.tolist(), speakers.corpus.train.texts, strict=True))
    return data_digest.digest({"utterances": utterances})["utterances"]["sha256"]
