"""The bundled recognizer's encoder outputs for a corpus, with the tied state of each frame.

The encoder takes nearly all of the recognizer's time, so a study of many runs computes it once.
"""

from pathlib import Path
from typing import NamedTuple

import numpy as np

from ...core.files import whole_file
from ...core.runs import data_digest
from ...core.runs.progress import Amount
from ...core.training import runner
from ...speech.config import hybrid_folder
from ...speech.corpora.corpus import Utterances
from ...speech.graphs import pronunciations
from ...speech.graphs.hmm import alignment, state_graph
from ...speech.runtime import numpy_whisper, packed_hybrid
from ...speech.runtime.numpy_layers import log_softmax


class Frames(NamedTuple):
    """Recordings, one after the other."""

    hidden: np.ndarray  # [frames, size] float16
    states: np.ndarray  # [frames] tied states, by the recognizer's alignment
    lengths: np.ndarray  # [recordings] frames of each
    texts: np.ndarray  # [recordings]


def encode(recognizer: Path, utterances: Utterances) -> Frames:
    """The frames of all recordings that the hybrid in a folder can align with their texts."""
    if not utterances:
        raise ValueError(
            "A split has no recordings; mark some `train` and some `test` in the list."
        )
    model = packed_hybrid.read(recognizer / hybrid_folder.PACKED)
    words = sorted({word for text in utterances.texts for word in text.split()})
    spoken = pronunciations.of_run(recognizer, None, words)
    examples = []
    with Amount(len(utterances), "recordings encoded", console=runner.console()) as amount:
        for utterance in utterances:
            amount.advance(1)
            features = numpy_whisper.read_features(utterance.waveform, utterance.sample_rate)
            if not len(features):
                continue
            hidden = numpy_whisper.encode(model.layers, model.config.encoder, features)
            scores = log_softmax(model.layers.dense("states", hidden)) - model.log_priors
            graph = state_graph.build(utterance.text.split(), spoken, model.tying)
            if (path := alignment.follow([scores], graph)) is not None:
                examples.append(
                    (hidden.astype(np.float16), graph.pdfs[path.states], utterance.text)
                )
    if not examples:
        raise ValueError("Each split must hold a recording that is as long as its text needs.")
    hidden, states, texts = zip(*examples, strict=True)
    lengths = np.array([len(sequence) for sequence in states])
    return Frames(np.concatenate(hidden), np.concatenate(states), lengths, np.array(texts))


def cached(recognizer: Path, utterances: Utterances, folder: Path) -> Frames:
    """As `encode`, kept in a folder of one recognizer; recordings are known by text and length."""
    known = data_digest.digest({"all": zip(utterances.texts, utterances.seconds, strict=True)})
    path = folder / f"frames-{known['all']['sha256'][:16]}.npz"
    if not path.exists():
        frames = encode(recognizer, utterances)
        with whole_file.draft(path) as draft, draft.open("wb") as file:
            np.savez(file, **frames._asdict())
    with np.load(path, allow_pickle=False) as file:
        return Frames(**file)
