"""Graph decoding: the most likely words under an acoustic model, with their times.

The score of a path is the acoustic scale times the log-likelihoods of its frames, plus the
log-probability of the graph. For a network with posteriors p(s | x) the scaled likelihood of a
distribution is ``log p(s | x) - log p(s)``.

The search runs in kaldi-decoder or in ``viterbi`` (NumPy). N-best lists always use NumPy, since
kaldi-decoder's only lattice decoder has no limit on active states and is slower. They can be
rescored by a language model that is too large for a graph.
"""

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np

from ...core.guards import extras
from . import viterbi
from .automaton import kaldifst
from .decoding_graph import DecodingGraph
from .lexicon import SILENCE, Lexicon
from .ngram import NGram
from .viterbi import Path
from .word_lattice import best_texts

Engine = Literal["kaldi", "numpy"]


class Segment(NamedTuple):
    """A word or a phone."""

    text: str
    start: int  # frame
    end: int  # frame after the last one


class Decoded(NamedTuple):
    """A hypothesis with its time alignment."""

    words: tuple[Segment, ...]
    phones: tuple[Segment, ...]  # with silences
    score: float  # log-probability of the path, acoustics scaled
    complete: bool  # False if no final state was reached; the last word may then be cut

    @property
    def text(self) -> str:
        """The words with spaces."""
        return " ".join(word.text for word in self.words)


def decode(
    graph: DecodingGraph,
    log_likelihoods: np.ndarray,
    *,
    acoustic_scale: float = 0.1,
    beam: float = 16.0,
    max_active: int = 7000,
    engine: Engine | None = "kaldi",
) -> Decoded:
    """Finds the likeliest words.

    Args:
        graph: the decoding graph.
        log_likelihoods: [frames, pdfs], finite.
        acoustic_scale: weight of the likelihoods, below 1 because adjacent frames are correlated.
        beam: pruning threshold below the best score, at each frame.
        max_active: most states kept per frame.
        engine: kaldi-decoder or `viterbi`, which is slower.

    Returns:
        The words; if no path reached a final state, the best partial one, with `complete` False.

    Raises:
        ValueError: if the likelihoods have the wrong shape or are not finite.
    """
    scores = _scale(graph, log_likelihoods, acoustic_scale)
    if engine == "numpy":
        path = viterbi.search(graph.automaton, -scores, beam=beam, max_active=max_active)
        return _place(graph, path)
    with extras.needed("speech"):
        import kaldi_decoder as kaldi

    options = kaldi.FasterDecoderOptions(beam=beam, max_active=max_active, min_active=0)
    decoder = kaldi.FasterDecoder(graph.fst, options)
    decoder.decode(kaldi.DecodableCtc(scores))
    _, best = decoder.get_best_path()
    _, inputs, outputs, weight = kaldifst().get_linear_symbol_sequence(best)
    path = Path(inputs, outputs, weight.value1 + weight.value2, decoder.reached_final())
    return _place(graph, path)


def decode_nbest(
    graph: DecodingGraph,
    log_likelihoods: np.ndarray,
    n: int,
    *,
    acoustic_scale: float = 0.1,
    beam: float = 16.0,
    max_active: int = 7000,
    lattice_beam: float = 8.0,
    rescorer: NGram | None = None,
) -> list[Decoded]:
    """Finds the likeliest texts, best first, each with its likeliest path.

    `rescorer`, if any, reranks the `n` texts in place of the graph's language model.
    `decode` explains the other arguments.

    Returns:
        1 to `n` texts, each with a path within `lattice_beam` of the best.
    """
    if n < 1:
        raise ValueError(f"`n` must be at least 1, got {n}.")
    costs = -_scale(graph, log_likelihoods, acoustic_scale)
    lattice, final = viterbi.search_lattice(
        graph.automaton, costs, beam=beam, max_active=max_active, lattice_beam=lattice_beam
    )
    paths = best_texts(lattice, n)
    if rescorer is not None:
        paths = _rescore(graph, paths, costs, rescorer)
    return [_place(graph, path._replace(final=final)) for path in paths]


def _rescore(
    graph: DecodingGraph, paths: Sequence[Path], costs: np.ndarray, model: NGram
) -> list[Path]:
    """Paths at the costs that a graph of `model` would give them, cheapest first.

    Assumes the defaults of `decoding_graph.build`: a factor 1/2 per frame and per optional silence.
    """
    texts = [" ".join(graph.words[output - 1] for output in path.outputs) for path in paths]
    rescored = []
    for path, log_probs in zip(paths, model.score(texts), strict=True):
        acoustic = costs[np.arange(len(path.inputs)), np.array(path.inputs, int) - 1]
        halves = math.log(2) * (len(acoustic) + len(log_probs))
        rescored.append(path._replace(cost=float(acoustic.sum() - log_probs.sum() + halves)))
    return sorted(rescored, key=lambda path: path.cost)


def _scale(graph: DecodingGraph, log_likelihoods: np.ndarray, scale: float) -> np.ndarray:
    """[frames, inputs] float32 scores of the graph's inputs."""
    likelihoods = np.asarray(log_likelihoods, np.float32)
    if likelihoods.ndim != 2 or not len(likelihoods) or likelihoods.shape[1] != graph.num_pdfs:
        raise ValueError(
            f"`log_likelihoods` must be [frames, {graph.num_pdfs}] with a column for each pdf of "
            f"the graph, got {likelihoods.shape}."
        )
    if not np.isfinite(likelihoods).all():
        raise ValueError(
            "`log_likelihoods` must be finite; clip the logarithm of small probabilities."
        )
    return np.ascontiguousarray(scale * likelihoods[:, graph.input_pdfs], np.float32)


def _place(graph: DecodingGraph, path: Path) -> Decoded:
    """Turns a path through the graph into words and phones with their first and end frames.

    The path has one input label per frame. Its outputs tell the words but not their times, so each
    word is matched to the phones of its pronunciation.
    """
    # An odd label i enters the HMM state in row i // 2 of `graph.states`, whose columns are phone,
    # position and pdf. A phone begins where position 0 is entered.
    begins = [t for t, i in enumerate(path.inputs) if i % 2 and not graph.states[i // 2, 1]]
    ends = [*begins[1:], len(path.inputs)]
    phone_names = [graph.phones[graph.states[path.inputs[t] // 2, 0]] for t in begins]
    phones = tuple(map(Segment, phone_names, begins, ends))
    texts = [graph.words[output - 1] for output in path.outputs]
    phone_spans = _match(graph.lexicon, texts, phone_names, complete=path.final)
    words = tuple(
        Segment(text, phones[first].start, phones[last - 1].end)
        for text, (first, last) in zip(texts, phone_spans, strict=True)
        if first < last
    )
    return Decoded(words, phones, -path.cost, path.final)


def _match(
    lexicon: Lexicon, words: Sequence[str], phones: Sequence[str], *, complete: bool
) -> list[tuple[int, int]]:
    """The span of phone indices of each word.

    Silence may separate words. In an incomplete path the last word may be cut short, and phones of
    a word not yet output may follow.
    """
    reached: list[dict[int, tuple[int, int]]] = [{0: (0, 0)}]  # by end: the end before, the begin
    for number, word in enumerate(words, start=1):
        cut = number == len(words) and not complete
        ends: dict[int, tuple[int, int]] = {}
        for done in reached[-1]:
            begin = next(
                (index for index in range(done, len(phones)) if phones[index] != SILENCE),
                len(phones),
            )
            for said in lexicon[word]:
                heard = tuple(phones[begin : begin + len(said)])
                if heard == said or (cut and heard == said[: len(heard)]):
                    ends.setdefault(begin + len(heard), (done, begin))
        if not ends:
            raise ValueError(
                f"`graph` is damaged: its phones are not those of {word!r:.80}; copy or build it "
                "again."
            )
        reached.append(ends)
    spans, end = [], max(reached[-1])
    for ends in reached[:0:-1]:
        done, begin = ends[end]
        spans.append((begin, end))
        end = done
    return spans[::-1]
