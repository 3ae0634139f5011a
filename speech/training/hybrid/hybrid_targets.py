"""Frame targets for hybrid training, by forced alignment."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from rich.console import Console

from ....core.files import whole_file
from ....core.runs.progress import Amount
from ...config.hybrid import HybridRun
from ...corpora.corpus import Utterances
from ...decoding import hybrid
from ...decoding.hybrid import Hybrid
from ...graphs.hmm import alignment, state_graph, tying
from ...graphs.hmm.alignment import Alignment
from ...graphs.hmm.group_sums import sum_groups
from ...graphs.hmm.state_graph import StateGraph
from ...graphs.hmm.tying import Context, Moments, Tying
from ...graphs.lexicon import Lexicon
from ...runtime.packed_hybrid import PackedHybrid
from . import flat_start

Targets = list[np.ndarray | None]  # tied states [frames]; None where a recording is left out

FEATURES = 80  # log-mel energies and deltas, for the flat start and the trees
PART = 512  # recordings whose features are computed at once
ALIGNED_PART = 1024  # recordings that a network aligns from memory: about an hour
EASY = 180_000  # frames, an hour, of the shortest recordings, on which a flat start begins


class FlatStart(NamedTuple):
    """Tied states, and the frame targets of the training recordings."""

    tying: Tying
    targets: Targets


def start_flat(
    config: HybridRun, utterances: Utterances, spoken: Lexicon, console: Console
) -> FlatStart:
    """Finds tied states and targets from recordings and their texts alone.

    Monophone states are aligned first, on the shortest recordings, where a uniform segmentation is
    nearly right. Trees are then grown on the statistics of up to `config.flat_recordings`
    recordings, and their leaves realigned on these; finally all recordings are aligned.

    Args:
        config: the run.
        utterances: recordings and their texts.
        spoken: pronunciations of all words.
        console: for the progress.

    Raises:
        ValueError: if words have no pronunciation, or every recording is too short for its text.
    """
    number = len(utterances)
    chosen = np.unique(np.linspace(0, number - 1, min(number, config.flat_recordings)).astype(int))
    features = _read(config, utterances, chosen)
    states = tying.monophones(spoken.phones, states=config.states)
    graphs = build_graphs(states, [utterances.texts[index] for index in chosen], spoken)
    total = config.rounds * (2 if config.pdfs else 1)
    with Amount(total, "alignments from a flat start", console=console) as amount:

        def settle(members, paths):
            return flat_start.settle(
                [features[index] for index in members],
                [graphs[index] for index in members],
                paths,
                states.num_pdfs,
                rounds=config.rounds,
                advance=amount.advance,
            )

        easy = _shortest(features)
        first = [alignment.uniform(graphs[index], len(features[index])) for index in easy]
        discriminants, _ = settle(easy, first)
        paths = flat_start.align(discriminants, features, graphs)
        if config.pdfs:
            statistics = gather(features, graphs, paths)
            states = tying.grow(states, statistics, num_pdfs=max(config.pdfs, states.num_pdfs))
            graphs = [state_graph.tie(graph, states) for graph in graphs]
            discriminants, paths = settle(range(len(graphs)), paths)
    targets: Targets = [None] * number
    for index, frames in zip(chosen, _read_off(graphs, paths), strict=True):
        targets[index] = frames
    others = np.setdiff1d(np.arange(number), chosen)
    for first in range(0, len(others), PART):
        members = others[first : first + PART]
        graphs = build_graphs(states, [utterances.texts[index] for index in members], spoken)
        paths = flat_start.align(discriminants, _read(config, utterances, members), graphs)
        for index, frames in zip(members, _read_off(graphs, paths), strict=True):
            targets[index] = frames
    return FlatStart(states, targets)


def find_targets(
    model: Hybrid | PackedHybrid,
    utterances: Utterances,
    spoken: Lexicon,
    console: Console,
    *,
    longest: float = math.inf,
) -> Targets:
    """The alignment of recordings by a recognizer.

    Args:
        model: the recognizer.
        utterances: recordings and their texts.
        spoken: pronunciations of all words.
        console: for the progress.
        longest: seconds; longer recordings get no targets.

    Raises:
        ValueError: if words have no pronunciation, or every recording is too short for its text.
    """
    # Recordings of like length share a part, so that its batches need little padding.
    order = np.argsort(-np.asarray(utterances.seconds), kind="stable")
    chosen = [index for index in order.tolist() if utterances.seconds[index] <= longest]
    targets: dict[int, np.ndarray | None] = {}
    with Amount(len(chosen), "recordings aligned", console=console) as amount:
        for first in range(0, len(chosen), ALIGNED_PART):
            part = chosen[first : first + ALIGNED_PART]
            graphs = build_graphs(model.tying, [utterances.texts[index] for index in part], spoken)
            waveforms = (utterances[index].waveform for index in part)
            if isinstance(model, Hybrid):
                paths = hybrid.align_graphs(model, [*waveforms], graphs, advance=amount.advance)
            else:
                paths = []
                for waveform, graph in zip(waveforms, graphs, strict=True):
                    paths.append(alignment.follow(model.read_parts([waveform]), graph))
                    amount.advance(1)
            targets |= zip(part, _read_off(graphs, paths), strict=True)
    if all(frames is None for frames in targets.values()):
        raise ValueError(
            "`data` must hold a training recording that is as long as its text needs, and fits the "
            "last of `data.buckets`."
        )
    return [targets.get(index) for index in range(len(utterances))]


def build_graphs(states: Tying, texts: Sequence[str], spoken: Lexicon) -> list[StateGraph]:
    """The graph of each text; see `state_graph.build`."""
    return [state_graph.build(text.split(), spoken, states) for text in texts]


def save(path: Path, targets: Targets) -> None:
    """Writes targets into one file, atomically."""
    parts = [np.zeros(0, np.int32) if frames is None else frames for frames in targets]
    lengths = np.array([len(part) for part in parts])
    with whole_file.draft(path) as draft, draft.open("wb") as file:
        np.savez_compressed(file, targets=np.concatenate(parts), lengths=lengths)


def load(path: Path) -> Targets:
    """Loads what `save` wrote."""
    with np.load(path, allow_pickle=False) as file:
        parts = np.split(file["targets"], np.cumsum(file["lengths"])[:-1])
    return [part if len(part) else None for part in parts]


def gather(
    features: Sequence[np.ndarray],
    graphs: Sequence[StateGraph],
    paths: Sequence[Alignment | None],
) -> dict[Context, Moments]:
    """Statistics of the features aligned to each state in context.

    Args:
        features: ``[frames, features]`` of each recording.
        graphs: of each.
        paths: through them; None leaves a recording out.
    """
    numbers: dict[Context, int] = {}
    seen = [
        np.array([numbers.setdefault(context, len(numbers)) for context in graph.contexts])
        for graph in graphs
    ]
    sums = np.zeros((len(numbers), 1 + 2 * features[0].shape[1]))
    aligned = [index for index, path in enumerate(paths) if path is not None]
    for first in range(0, len(aligned), PART):
        part = aligned[first : first + PART]
        frames = np.concatenate([features[index] for index in part]).astype(np.float64)
        groups = np.concatenate([seen[i][path.states] for i in part if (path := paths[i])])
        ones = np.ones((len(frames), 1))
        sums += sum_groups(np.hstack([ones, frames, frames**2]), groups, len(numbers))
    return {
        context: Moments(float(row[0]), *np.split(row[1:], 2))
        for context, row in zip(numbers, sums, strict=True)
        if row[0]
    }


def frame_error(model: Hybrid | PackedHybrid, utterances: Utterances, spoken: Lexicon) -> float:
    """The share of frames whose likeliest tied state differs from the model's own alignment."""
    num_wrong = num_frames = 0
    for utterance in utterances:  # one at a time: 32,000 states have 23 GB of scores in an hour
        (scores,) = model.log_likelihoods([utterance.waveform])
        graph = state_graph.build(utterance.text.split(), spoken, model.tying)
        if (path := alignment.follow([scores], graph)) is not None:
            likeliest = np.argmax(scores + model.log_priors, axis=1)
            num_wrong += int(np.sum(likeliest != graph.pdfs[path.states]))
            num_frames += len(scores)
    return num_wrong / max(num_frames, 1)


def _shortest(features: Sequence[np.ndarray]) -> list[int]:
    """The shortest recordings, up to `EASY` frames, one at least."""
    order = sorted(range(len(features)), key=lambda index: len(features[index]))
    frames = np.cumsum([len(features[index]) for index in order])
    return order[: max(1, int(np.searchsorted(frames, EASY, side="right")))]


def _read(config: HybridRun, utterances: Utterances, members: np.ndarray) -> list[np.ndarray]:
    """The features of some recordings, computed in chunks to bound memory."""
    all_features: list[np.ndarray] = []
    for first in range(0, len(members), PART):
        waveforms = [utterances[int(index)].waveform for index in members[first : first + PART]]
        features = hybrid.read_features(config.data, waveforms)
        all_features += [np.ascontiguousarray(x[:, :FEATURES]) for x in features]
    return all_features


def _read_off(graphs: Sequence[StateGraph], paths: Sequence[Alignment | None]) -> Targets:
    """The tied state of each frame along each path; None where there is no path."""
    return [
        None if path is None else graph.pdfs[path.states]
        for graph, path in zip(graphs, paths, strict=True)
    ]
