"""Beam search of Whisper's decoder on the host, for a batch of windows.

Each step feeds one token per hypothesis, whose keys and values take the next free slots of the
window's cache, one for each rank in the beam. The cache is never reordered or copied when
hypotheses are pruned. Instead, a hypothesis lists the slots of its own tokens, and attention is
masked to those.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...decoding.biasing import Bias
from ...hub.whisper import KeysValues
from ...hub.whisper_constants import MAX_TOKENS
from .programs import FULL_WINDOW, Feed, WhisperPrograms
from .tokens import WhisperTokens

# Rules of thumb, which no benchmark varies.
_TOKEN_MARGIN = 12.0  # nats below the likeliest next token, within which others are tried
_BIASED_CANDIDATES = 64  # next tokens tried with hotwords, whose bonus can lift an unlikely one
_MIN_LOOP_COPIES = 3  # of a sequence of tokens, to count as a loop
_MIN_LOOP_TOKENS = 15  # in all copies together, so that "no, no, no" is none
_PLAIN_PREFIX = 3  # tokens without a prompt: start, language and task
_READ_TOKENS = 32  # of a prompt, which the decoder reads at once


class Hypothesis(NamedTuple):
    """A text that the search has produced so far."""

    slots: tuple[int, ...]  # in the cache, of the prefix and all tokens that the decoder has seen
    tokens: tuple[int, ...] = ()  # without the prefix
    log_probs: tuple[float, ...] = ()  # of each token, the one that ended the text included
    score: float = 0.0  # sum of the log probabilities and the bonuses of hotwords
    bias_state: str = ""  # see `Bias.advance`
    is_cut: bool = False  # it was ended by a loop or the limit of its length, not by the end token

    @property
    def mean_score(self) -> float:
        """The score per token, which ranks finished texts without favoring short ones."""
        return self.score / (len(self.tokens) + 1)


class Decoder:
    """Steps Whisper's decoder for a batch of windows, and keeps its cache.

    Args:
        programs: the compiled network.
        memories: keys and values of cross-attention for each window, from `WhisperPrograms.encode`.
        frames: encoder frames of each window; 0 for a row that only fills the batch.
        beam: hypotheses per window.
    """

    def __init__(
        self,
        programs: WhisperPrograms,
        memories: Sequence[KeysValues],
        frames: Sequence[int],
        beam: int,
    ):
        self._programs, self.beam = programs, beam
        self._memory, self._cache = programs.start(memories, beam)
        self._audible = np.arange(FULL_WINDOW) < np.reshape(frames, (-1, 1, 1))
        self._queries: list[np.ndarray] = []  # of each step, [batch, beam, layers, heads, 64]
        self._prefix_slots = 0  # before those of the first step

    @property
    def next_slot(self) -> int:
        """Where the next token of the first hypothesis goes."""
        return self._prefix_slots + len(self._queries) * self.beam

    def listen(self, start: int, frames: Sequence[range]) -> np.ndarray:
        """Predicts what follows the token `start` if each window has only some frames.

        Call it before all steps.

        Returns:
            Log probabilities ``[batch, vocabulary]``, of languages and of silence.
        """
        feed = self._empty_feed(self.beam)
        for window, heard in enumerate(frames):
            feed.tokens[window, 0], feed.visible[window, 0, 0] = start, True
            feed.audible[window, 0, heard.start : heard.stop] = True
        no_penalties = np.zeros(self._programs.vocabulary_size, np.float32)
        log_probs, self._cache, _ = self._programs.step(
            self._cache, self._memory, feed, no_penalties
        )
        return np.asarray(log_probs)[:, 0]

    def read(self, prefixes: Sequence[Sequence[int]]) -> None:
        """Puts tokens of each window into its first slots; before all steps."""
        longest = max(map(len, prefixes))
        size = longest if longest <= _PLAIN_PREFIX else _READ_TOKENS
        for first in range(0, longest, size):
            feed = self._empty_feed(size)._replace(slot=np.int32(first), audible=self._audible)
            feed.positions[:] = first + np.arange(size)
            feed.visible[:] = np.arange(feed.visible.shape[2]) <= feed.positions[:, :, None]
            for window, prefix in enumerate(prefixes):
                part = prefix[first : first + size]
                feed.tokens[window, : len(part)] = part
            self._cache = self._programs.read(self._cache, self._memory, feed)
        self._prefix_slots = longest

    def step(
        self, rows: Sequence[Sequence[tuple[int, Sequence[int]]]], penalties: np.ndarray
    ) -> np.ndarray:
        """Feeds a token to each hypothesis.

        Args:
            rows: for each window and each of its hypotheses, the token and the slots of the tokens
                before it. A window that is done has no hypotheses.
            penalties: ``[vocabulary]``, added to the logits.

        Returns:
            Log probabilities of the next tokens, ``[batch, beam, vocabulary]``.
        """
        feed = self._empty_feed(self.beam)._replace(slot=np.int32(self.next_slot))
        for window, row in enumerate(rows):
            for rank, (token, slots) in enumerate(row):
                feed.tokens[window, rank], feed.positions[window, rank] = token, len(slots)
                feed.visible[window, rank, [*slots, self.next_slot + rank]] = True
                feed.audible[window] = self._audible[window]
        log_probs, self._cache, queries = self._programs.step(
            self._cache, self._memory, feed, penalties
        )
        self._queries.append(np.asarray(queries))
        return np.asarray(log_probs)

    def queries(self, window: int, slots: Sequence[int]) -> np.ndarray:
        """Returns cross-attention queries at some cache slots, ``[slots, layers, heads, 64]``."""
        places = (divmod(slot - self._prefix_slots, self.beam) for slot in slots)
        return np.stack([self._queries[step][window, rank] for step, rank in places])

    def _empty_feed(self, size: int) -> Feed:
        """Makes a feed of `size` tokens for each window, which see nothing, at the first slot."""
        tokens, positions = np.zeros((2, len(self._audible), size), np.int32)
        visible = np.zeros((*tokens.shape, self.beam * MAX_TOKENS), bool)
        return Feed(tokens, positions, np.int32(0), visible, np.zeros_like(self._audible))


def search(
    decoder: Decoder,
    tokens: WhisperTokens,
    prefixes: Sequence[Sequence[int]],
    limits: Sequence[int],
    bias: Bias | None,
) -> list[list[Hypothesis]]:
    """Decodes each window until it has as many finished hypotheses as the beam is wide.

    Args:
        decoder: it must have made no step.
        tokens: the vocabulary.
        prefixes: the tokens before the text of each window.
        limits: the most tokens of the text of each window.
        bias: hotwords, whose bonuses are added to the scores.

    Returns:
        The finished hypotheses of each window, best first; those that were cut off come last.
    """
    penalties, beam = tokens.penalties(), decoder.beam

    # The last token of a prefix is fed by the loop below, since it predicts the text.
    decoder.read([prefix[:-1] for prefix in prefixes])
    active = [[Hypothesis(tuple(range(len(prefix) - 1)))] for prefix in prefixes]
    finished: list[list[Hypothesis]] = [[] for _ in prefixes]

    step_penalties = tokens.penalties(is_first=True)
    while any(active):
        first_slot = decoder.next_slot
        rows = [
            [((hypothesis.tokens or prefix)[-1], hypothesis.slots) for hypothesis in hypotheses]
            for prefix, hypotheses in zip(prefixes, active, strict=True)
        ]
        log_probs = decoder.step(rows, step_penalties)
        step_penalties = penalties
        for window, limit in enumerate(limits):
            candidates = []
            for rank, hypothesis in enumerate(active[window]):
                fed = hypothesis._replace(slots=(*hypothesis.slots, first_slot + rank))
                candidates += _extend(fed, log_probs[window, rank], beam, tokens, bias)
            active[window] = _select(candidates, finished[window], beam, tokens.end, limit)
    return [sorted(texts, key=lambda text: (text.is_cut, -text.mean_score)) for texts in finished]


def find_loop(tokens: Sequence[int]) -> int:
    """Finds the period of a sequence that repeats itself at the end of a text; 0 for none."""
    for period in range(1, len(tokens) // _MIN_LOOP_COPIES + 1):
        if tokens[-1] == tokens[-1 - period]:  # a quick test first
            length = max(_MIN_LOOP_TOKENS, _MIN_LOOP_COPIES * period)
            # A tail has the period if it equals itself, shifted by the period.
            if length <= len(tokens) and tokens[-length:-period] == tokens[period - length :]:
                return period
    return 0


def _extend(
    hypothesis: Hypothesis,
    log_probs: np.ndarray,
    beam: int,
    tokens: WhisperTokens,
    bias: Bias | None,
) -> list[Hypothesis]:
    """Continues a hypothesis with each of its best next tokens, given ``[vocabulary]`` log_probs.

    There are up to ``beam + 1``, so that the beam stays full if one of them is the end token.
    """
    likeliest = int(log_probs.argmax())
    if not np.isfinite(log_probs[likeliest]):
        raise FloatingPointError("Whisper's outputs are not finite; its weights are damaged.")
    next_tokens = [likeliest]
    if beam > 1 or bias:
        plausible = np.flatnonzero(log_probs > log_probs[likeliest] - _TOKEN_MARGIN)
        ranked = plausible[np.argsort(-log_probs[plausible])]
        next_tokens = ranked[: _BIASED_CANDIDATES if bias else beam + 1].tolist()

    steps = []
    for token in next_tokens:
        state, bonus = "", 0.0
        if bias:
            state, bonus = bias.advance(hypothesis.bias_state, tokens.spell(token))
        steps.append((float(log_probs[token]) + bonus, token, state))
    return [
        Hypothesis(
            hypothesis.slots,
            (*hypothesis.tokens, token),
            (*hypothesis.log_probs, float(log_probs[token])),
            hypothesis.score + gain,
            state,
        )
        for gain, token, state in sorted(steps, reverse=True)[: beam + 1]
    ]


def _select(
    candidates: list[Hypothesis], finished: list[Hypothesis], beam: int, end: int, limit: int
) -> list[Hypothesis]:
    """Returns the best candidates that go on, and appends those that end to `finished`.

    A text ends with the token `end`, in a loop, or beyond `limit` tokens. Once `beam` texts have
    ended, none goes on.
    """
    active = []
    for candidate in sorted(candidates, key=lambda candidate: -candidate.score):
        text = candidate.tokens
        if text[-1] == end:
            finished.append(candidate._replace(tokens=text[:-1]))
        elif len(text) > limit or find_loop(text):
            finished.append(candidate._replace(tokens=text[:-1], is_cut=True))
        else:
            active.append(candidate)
        if len(finished) >= beam:
            return []
        if len(active) == beam:
            break
    return active
