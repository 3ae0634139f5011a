"""The ten papers, and the module that tests each. It imports none of them, so listing is quick."""

import importlib
import re
from types import ModuleType
from typing import NamedTuple


class Paper(NamedTuple):
    """A paper, and what its test takes."""

    number: str  # on arXiv
    subject: str  # in our words
    module: str  # below `gossamer.papers`
    data: str  # what `--data` names; empty if the test has no use for any
    is_random: bool = True  # whether the test has a use for `--seed`

    def load(self) -> ModuleType:
        """Imports the module of the test."""
        return importlib.import_module(f".{self.module}", __package__)


_RECORDINGS = "a manifest of short English recordings, with their speakers"
_RECORDINGS_AND_TEXT = "such a manifest, or a folder with recordings.tsv and a large text.txt"
_RECORDINGS_AND_IMAGES = "such a manifest, or a folder with recordings.tsv and images/"
_IMAGES = "a data set of images, or a folder with images/, text.txt and recordings.tsv"
_ASPECTS = "a folder with train.xml, test.xml and, for the pilot, val.xml, as MAMS has them"

PAPERS = (
    Paper("2108.12074", "4-bit LSTM speech recognizers", "recognizers.four_bits", _RECORDINGS),
    Paper(
        "2206.07882",
        "A 4-bit RNN-T with 4-bit language models",
        "recognizers.four_bit_fusion",
        _RECORDINGS_AND_TEXT,
    ),
    Paper(
        "2203.15176",
        "Length perturbation and n-best label smoothing",
        "recognizers.length_and_smoothing",
        _RECORDINGS,
    ),
    Paper(
        "2108.10803", "Exposure bias in RNN-T models", "recognizers.predictor_noise", _RECORDINGS
    ),
    Paper(
        "2112.01433",
        "Decentralized SGD adjusts its learning rate",
        "learners.self_adjusting",
        _RECORDINGS_AND_IMAGES,
    ),
    Paper(
        "2110.11199", "Asynchronous decentralized training", "learners.asynchronous", _RECORDINGS
    ),
    Paper("2104.11125", "ScaleCom: sparse gradients that scale", "learners.scalecom", _IMAGES),
    Paper("2106.04753", "Attribution to spans of training text", "spans.verdicts", _ASPECTS),
    Paper("2302.11373", "Excitons of WSe2 in an electric field", "excitons", "", is_random=False),
    Paper("2104.07937", "Ferromagnetism in two-dimensional VSe2", "magnets", ""),
)


def find(name: str) -> Paper:
    """Finds a paper by its arXiv number, which may stand in an address or have a version."""
    numbers = re.findall(r"(?<!\d)\d{4}\.\d{5}(?!\d)", name)
    for paper in PAPERS:
        if numbers == [paper.number]:
            return paper
    known = ", ".join(paper.number for paper in PAPERS)
    raise ValueError(f"no paper {name!r}; choose from {known}.")
