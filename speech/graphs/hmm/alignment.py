"""Batched forced alignment: the HMM state of every frame of a known text, by Viterbi.

    score[t, s] = log p(x_t | s) + max(score[t - 1, s] + log stay,
                                       max_{s' before s} score[t - 1, s'] + log(1 - stay))

over the states of each utterance's graph (see `state_graph`). The states of a batch are
concatenated, longest utterance first, so that finished ones can be sliced off. Most states have one
predecessor, their left neighbor: one shift serves them all, and only the others are gathered.

`follow` aligns one recording of any length, keeping only a band of states around the likeliest.
"""

import itertools
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from ..lexicon import SILENCE
from .state_graph import NO_WORD, StateGraph

STAY = 0.5  # self-loop probability, which hardly matters
_LOG_STAY, _LOG_LEAVE = np.float32(math.log(STAY)), np.float32(math.log(1 - STAY))
LARGEST = 4096  # most states of a graph in a batch
BAND = 2048  # states that `follow` keeps at each frame: some 75 words behind and 25 ahead


class Alignment(NamedTuple):
    """The state of each frame of an utterance."""

    states: np.ndarray  # [frames] int32, states of its graph
    score: float  # log likelihood of the path


class Segment(NamedTuple):
    """A phone or a word of an utterance."""

    label: str
    start: float  # s
    end: float  # s
    word: int  # which word of the utterance, or NO_WORD for silence


class _Row(NamedTuple):
    """The graphs of several utterances side by side."""

    begins: np.ndarray  # [utterances + 1] first state of each, and the total
    enter: np.ndarray  # [states] log probability of coming from the state on the left
    joints: np.ndarray  # [joints] states with predecessors besides their left neighbor
    sources: np.ndarray  # [K, joints + 1] these, padded by repeats; last column: other states
    places: np.ndarray  # [states] column of each in `sources`


def align(
    log_likelihoods: ArrayLike, paddings: ArrayLike, graphs: Sequence[StateGraph]
) -> list[Alignment | None]:
    """The best path of each utterance.

    Args:
        log_likelihoods: ``[batch, frames, pdfs]``, up to a constant for each frame.
        paddings: ``[batch, frames]``, 1 at the trailing padded frames.
        graphs: of each utterance.

    Returns:
        Alignments; None where an utterance has fewer frames than its words need.

    Raises:
        ValueError: if the shapes do not match.
    """
    scores, padded = np.asarray(log_likelihoods), np.asarray(paddings)
    if scores.ndim != 3 or padded.shape != scores.shape[:2]:
        raise ValueError(
            "`log_likelihoods` must be [batch, frames, pdfs] and `paddings` [batch, frames], got "
            f"{scores.shape} and {padded.shape}."
        )
    if len(graphs) != len(padded):
        raise ValueError(f"`graphs` must be one for each of {len(padded)} utterances.")
    lengths = np.sum(padded == 0, axis=1)
    if any(len(graph.pdfs) > LARGEST for graph in graphs):
        rows = zip(scores, lengths, graphs, strict=True)
        return [follow([frames[:length]], graph) for frames, length, graph in rows]
    emitted = [
        frames[:length, graph.pdfs]
        for frames, length, graph in zip(scores, lengths, graphs, strict=True)
    ]
    return align_states(emitted, graphs)


def align_states(
    log_likelihoods: Sequence[np.ndarray], graphs: Sequence[StateGraph]
) -> list[Alignment | None]:
    """The best path of each utterance, from log likelihoods ``[frames, states]`` of its graph.

    A path is None where the utterance has fewer frames than its words need.
    """
    largest = max((len(graph.pdfs) for graph in graphs), default=0)
    if largest > LARGEST:
        raise ValueError(
            f"`graphs` must have at most {LARGEST} states, got {largest}; cut the recording and "
            "its text into sentences."
        )
    lengths = np.array([len(scores) for scores in log_likelihoods])
    # The states of all utterances lie side by side, the longest utterance first, so that those
    # which still have frames are always a leading slice.
    order = np.argsort(-lengths, kind="stable")
    order = order[lengths[order] > 0].tolist()
    alignments: list[Alignment | None] = [None] * len(graphs)
    if not order:
        return alignments
    row = _join([graphs[index] for index in order])
    lengths = lengths[order]
    scores = np.full((lengths[0], row.begins[-1]), -np.inf, np.float32)  # of the best path to each
    for index, begin, length in zip(order, row.begins, lengths, strict=False):
        end = begin + len(graphs[index].pdfs)
        scores[:length, begin:end] = log_likelihoods[index]
        scores[0, begin:end][~graphs[index].is_first] = -np.inf
    # Viterbi, in place: each log likelihood becomes the score of the best path to its state.
    _run(row, scores, lengths)
    # Each path is traced back from the best of the states in which its text may end.
    final_states = np.zeros(len(order), np.int64)
    for place, (index, length) in enumerate(zip(order, lengths, strict=True)):
        ends = row.begins[place] + np.flatnonzero(graphs[index].is_last)
        final_states[place] = ends[np.argmax(scores[length - 1, ends])]
    paths = _trace(row, scores, lengths, final_states)
    for place, (index, length) in enumerate(zip(order, lengths, strict=True)):
        score = float(scores[length - 1, final_states[place]])
        if np.isfinite(score):
            states = paths[:length, place] - row.begins[place]
            alignments[index] = Alignment(states.astype(np.int32), score)
    return alignments


def follow(parts: Iterable[np.ndarray], graph: StateGraph, *, band: int = BAND) -> Alignment | None:
    """The best path of one recording of any length.

    Memory is `band` bytes per undecided frame; frames are decided once all paths merge in them.

    Args:
        parts: log likelihoods ``[frames, pdfs]`` of its parts, in order.
        graph: of its words.
        band: states kept per frame, around the likeliest.

    Returns:
        The alignment; None if no surviving path reaches the end.
    """
    row, size = _join([graph]), len(graph.pdfs)
    band, low, total = min(band, size), 0, 0.0
    scores = np.where(graph.is_first, 0, -np.inf).astype(np.float32)  # -inf outside of the band
    backpointers = _Backpointers(row)
    for part in parts:
        for frame in part:
            choice = np.zeros(band, np.uint8)
            if backpointers.has_begun:
                likeliest = low + int(np.argmax(scores[low : low + band]))
                # In noise the likeliest state runs ahead, so that most of the band is behind it.
                low, former = max(low, min(likeliest - 3 * band // 4, size - band)), low
                scores[former:low] = -np.inf
                best = scores[low : low + band] + _LOG_STAY
                left = scores[low : low + band - 1] + row.enter[low + 1 : low + band]
                choice[1:] = left > best[1:]
                np.maximum(best[1:], left, out=best[1:])
                joints = slice(*np.searchsorted(row.joints, (low, low + band)))
                entering = scores[row.sources[:, joints]] + _LOG_LEAVE
                places = row.joints[joints] - low
                better = entering.max(axis=0) > best[places]
                best[places[better]] = entering.max(axis=0)[better]
                choice[places[better]] = 2 + entering.argmax(axis=0)[better]
                scores[low : low + band] = best
            kept = scores[low : low + band]  # a view
            kept += frame[graph.pdfs[low : low + band]]
            backpointers.append(low, choice)
            highest = kept.max()
            if np.isfinite(highest):  # renormalize for float32 precision
                total += float(highest)
                kept -= highest
        backpointers.decide(low + np.flatnonzero(np.isfinite(scores[low : low + band])))
    ends = np.flatnonzero(graph.is_last)
    state = int(ends[np.argmax(scores[ends])])
    if not backpointers.has_begun or not np.isfinite(scores[state]):
        return None
    backpointers.decide(np.array([state]))
    return Alignment(np.concatenate(backpointers.decided), total + float(scores[state]))


class _Backpointers:
    """Viterbi backpointers of the states in the band, frame by frame."""

    def __init__(self, row: _Row):
        self._row = row
        self._lows: list[int] = []  # first state of the band in each undecided frame
        self._choices: list[np.ndarray] = []  # [band]: 0 stays, 1 is from the left, 2.. a source
        self.decided: list[np.ndarray] = []  # states of the decided frames

    @property
    def has_begun(self) -> bool:
        """Whether there was a frame."""
        return bool(self._choices or self.decided)

    def append(self, low: int, choice: np.ndarray) -> None:
        """Adds a frame."""
        self._lows.append(low)
        self._choices.append(choice)

    def decide(self, states: np.ndarray) -> None:
        """Decides the frames in which the best paths to the live `states` have merged.

        Whichever of `states` wins in the end, its path through those frames is the same. It is
        appended to `decided`, and the frames' backpointers are freed.
        """
        num_frames = len(self._choices)
        # Step back from all states together, until they have a single ancestor.
        while num_frames and len(states) > 1:
            num_frames -= 1
            states = np.unique(self._step_back(num_frames, states))
        if not len(states) or not num_frames:
            return
        path = np.zeros(num_frames, np.int32)
        for place in range(num_frames - 1, -1, -1):
            path[place] = states[0]
            states = self._step_back(place, states)
        self.decided.append(path)
        del self._lows[:num_frames], self._choices[:num_frames]

    def _step_back(self, place: int, states: np.ndarray) -> np.ndarray:
        """The predecessors of `states` at an undecided frame."""
        choice = self._choices[place][states - self._lows[place]].astype(int)
        sources = self._row.sources[np.maximum(choice - 2, 0), self._row.places[states]]
        return np.where(choice < 2, states - choice, sources)


def segments(
    alignment: Alignment, graph: StateGraph, words: Sequence[str], *, frame_seconds: float
) -> tuple[list[Segment], list[Segment]]:
    """The phone segments (silence included) and word segments of an alignment, in seconds.

    `frame_seconds` is the frame shift.
    """
    slots = graph.slots[alignment.states]
    changes = np.flatnonzero(np.diff(slots)) + 1
    bounds = [0, *changes.tolist(), len(slots)]
    phones, spoken = [], []
    for start, end in itertools.pairwise(bounds):
        if start == end:
            continue
        phone, word = graph.phones[int(slots[start])]
        times = start * frame_seconds, end * frame_seconds
        phones.append(Segment(phone, *times, word))
        if word == NO_WORD:
            continue
        if spoken and spoken[-1].word == word:
            spoken[-1] = spoken[-1]._replace(end=times[1])
        else:
            spoken.append(Segment(words[word], *times, word))
    return phones, spoken


def uniform(graph: StateGraph, num_frames: int, *, silence: float = 0.1) -> Alignment | None:
    """A flat-start alignment: equal durations for all states of one pronunciation.

    Args:
        graph: of the utterance.
        num_frames: its frames.
        silence: share of the frames at each end.

    Returns:
        The alignment with score 0; None if there are fewer frames than states.
    """
    path = [int(np.flatnonzero(graph.is_last)[-1])]
    while True:  # backward from the last silence, by the first predecessor that is no silence
        before = graph.predecessors[path[-1]]
        before = before[before >= 0]
        spoken = [state for state in before if graph.contexts[state].phone != SILENCE]
        if not spoken:
            break
        path.append(int(spoken[0]))
    first = [
        state
        for state in graph.predecessors[path[-1]]
        if state >= 0 and graph.contexts[state].phone == SILENCE
    ]
    path += [int(first[0])] if first else []
    path.reverse()
    if num_frames < len(path):
        return None
    is_silence = np.array([graph.contexts[state].phone == SILENCE for state in path])
    inner = max(1, int(np.sum(~is_silence)))
    weights = np.where(is_silence, silence / max(1, int(is_silence.sum()) / 2), 1.0)
    weights = np.where(is_silence, weights, (1 - 2 * silence) / inner)
    free = num_frames - len(path)
    ends = np.round(np.cumsum(weights / weights.sum()) * free).astype(int)
    lengths = 1 + np.diff(ends, prepend=0)
    return Alignment(np.repeat(np.array(path, np.int32), lengths), 0.0)


def _join(graphs: Sequence[StateGraph]) -> _Row:
    """Numbers the states of several graphs consecutively, and tabulates their predecessors.

    Most states follow only their left neighbor, which Viterbi handles by one shift of all scores.
    The states with other predecessors, the joints, get a table of these to gather from.
    """
    begins = np.cumsum([0, *(len(graph.pdfs) for graph in graphs)])
    width = max(graph.predecessors.shape[1] for graph in graphs)
    # [states, width], -1 where a state has fewer.
    predecessors = np.full((begins[-1], width), -1)
    for begin, graph in zip(begins, graphs, strict=False):
        known = graph.predecessors >= 0
        part = predecessors[begin : begin + len(known), : known.shape[1]]
        part[known] = graph.predecessors[known] + begin
    is_left_neighbor = predecessors == np.arange(begins[-1])[:, None] - 1
    is_left_neighbor &= predecessors >= 0
    predecessors[is_left_neighbor] = -1
    joints = np.flatnonzero((predecessors >= 0).any(axis=1))
    sources = predecessors[joints]
    # A repeated predecessor changes no maximum, so it can fill the gaps.
    sources = np.where(sources < 0, sources.max(axis=1, initial=-1, keepdims=True), sources)
    # One more column stands for all states that are no joints.
    sources = np.ascontiguousarray(np.pad(sources, ((0, 1), (0, 0))).T)
    places = np.full(begins[-1], len(joints))
    places[joints] = np.arange(len(joints))
    enter = np.where(is_left_neighbor.any(axis=1), math.log(1 - STAY), -np.inf).astype(np.float32)
    return _Row(begins, enter, joints, sources, places)


def _run(row: _Row, scores: np.ndarray, lengths: np.ndarray) -> None:
    """The Viterbi recursion, in place on the log likelihoods ``[frames, states]``."""
    live = np.searchsorted(-lengths, -np.arange(len(scores)))  # utterances that have frame t
    ends = row.begins[live]
    joint_ends = np.searchsorted(row.joints, ends)
    for t in range(1, len(scores)):
        end, joints = ends[t], row.joints[: joint_ends[t]]
        before = scores[t - 1, :end]
        best = before + _LOG_STAY
        np.maximum(best[1:], before[:-1] + row.enter[1:end], out=best[1:])
        entering = before[row.sources[:, : joint_ends[t]]].max(axis=0, initial=-np.inf) + _LOG_LEAVE
        best[joints] = np.maximum(best[joints], entering)
        scores[t, :end] += best


def _trace(row: _Row, scores: np.ndarray, lengths: np.ndarray, last: np.ndarray) -> np.ndarray:
    """Traces Viterbi paths back from the states `last`; returns states ``[frames, utterances]``.

    `scores` ``[frames, states]`` are those of the best path to each state, and `lengths` the frames
    of each utterance, descending. No backpointers are stored: each step finds the best predecessor
    again from the scores.
    """
    states, paths = last.copy(), np.zeros((len(scores), len(last)), np.int64)
    paths[0] = last
    for t in range(len(scores) - 1, 0, -1):
        # The utterances that have a frame t are the first ones.
        num_live = np.searchsorted(-lengths, -t)
        current = states[:num_live]
        paths[t, :num_live] = current
        places = row.places[current]
        # The rows are: stay, come from the left neighbor, come from another predecessor.
        predecessors = np.vstack((current, current - 1, row.sources[:, places]))
        log_transitions = np.full(predecessors.shape, _LOG_LEAVE)
        log_transitions[0], log_transitions[1] = _LOG_STAY, row.enter[current]
        # A state that is no joint has no other predecessors; its column is a placeholder.
        log_transitions[2:, places == len(row.joints)] = -np.inf
        choice = np.argmax(scores[t - 1, predecessors] + log_transitions, axis=0)
        states[:num_live] = predecessors[choice, np.arange(num_live)]
    paths[0] = states
    return paths
