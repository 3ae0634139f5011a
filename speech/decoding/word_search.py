"""Decoding with a hybrid recognizer and a word graph."""

import dataclasses
import hashlib
import itertools
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

import numpy as np

from ...core.files import cache_entries, cache_kinds, locks
from ...core.files.data_folder import cache_dir
from ..audio import pauses
from ..config.hybrid_folder import GRAPH, LEXICON, WORDS
from ..config.run import DataConfig
from ..graphs import decoding_graph, graph_decoding, pronunciations, respelling
from ..graphs.decoding_graph import DecodingGraph
from ..graphs.graph_decoding import Decoded
from ..graphs.hmm.tying import Tying
from ..graphs.ngram import SPECIAL, NGram
from ..runtime.packed_hybrid import FRAME_SECONDS
from ..transcript import Transcript, Word, join_pieces
from .confidence import confidences, keep_spoken


class AcousticModel(Protocol):
    """A source of tied-state likelihoods: a `Hybrid`, or a `PackedHybrid` without JAX."""

    @property
    def data(self) -> DataConfig:
        """The data configuration, including the sample rate."""
        ...

    @property
    def tying(self) -> Tying:
        """The map from HMM states in context to tied states."""
        ...

    @property
    def log_priors(self) -> np.ndarray:
        """Log priors of the tied states, ``[pdfs]``."""
        ...

    def log_likelihoods(self, waveforms: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Log likelihoods of the tied states, ``[frames, pdfs]`` for each recording."""
        ...


MANY = 5000  # words from which building a graph takes more than a few seconds
LONGEST_SECONDS = 60.0  # decoded at once
_MOST_SCORES = 2**26  # in memory at once: 40 s of speech for 32,000 states
TOGETHER = 32  # pieces whose likelihoods are held at once
RESCORED = 20  # hypotheses per recording; 100 gave no fewer errors on development recordings


@dataclasses.dataclass(frozen=True)
class WordSearch:
    """A hybrid recognizer with its decoding graph and options.

    Attributes:
        model: the recognizer.
        graph: of its tied states and the words of a language model.
        acoustic_scale: weight of the log-likelihoods against the language model's.
        beam: largest score difference to the best path at each frame.
        rescorer: a larger language model for n-best rescoring.
    """

    model: AcousticModel
    graph: DecodingGraph
    acoustic_scale: float = DecodingGraph.acoustic_scale
    beam: float = 14.0
    rescorer: NGram | None = None

    def __post_init__(self) -> None:
        if self.graph.num_pdfs != self.model.tying.num_pdfs:
            raise ValueError(
                f"`graph` has {self.graph.num_pdfs} tied states and `model` "
                f"{self.model.tying.num_pdfs}; take both from one run or export."
            )
        for name in ("acoustic_scale", "beam"):
            if getattr(self, name) <= 0:
                raise ValueError(f"`{name}` must be positive, got {getattr(self, name)}.")
        if self.rescorer is not None:
            graph_words, rescorer_words = self.graph.words, self.rescorer.words[len(SPECIAL) :]
            if 2 * (shared := len(set(graph_words).intersection(rescorer_words))) <= min(
                len(graph_words), len(rescorer_words)
            ):
                raise ValueError(
                    f"`rescorer` (`--graph.rescore`) must spell words as the graph does, but has "
                    f"only {shared} of them; take the n-grams of normalized text, "
                    "as by `gossamer train ngram`."
                )


def open_run(
    folder: str | Path,
    *,
    language_model: str | Path | None = None,
    model: AcousticModel | None = None,
) -> WordSearch:
    """The search of a finished run.

    A graph is built once, which takes minutes for a large vocabulary, and kept in `cache_dir`.

    Args:
        folder: of the run.
        language_model: ARPA file; None takes the n-grams of the run's training transcripts.
        model: the run's acoustic model; by default loaded to run in JAX.

    Raises:
        ValueError: if the folder holds no finished run, the language model cannot be read, or no
            word of it has a pronunciation.
    """
    if model is None:
        from . import hybrid

        model = hybrid.read_run(folder)
    folder = Path(folder)
    if language_model is None and (folder / GRAPH).exists():
        graph = decoding_graph.read(folder / GRAPH)
        return WordSearch(model, graph, acoustic_scale=graph.acoustic_scale)
    source = folder / WORDS if language_model is None else Path(language_model)
    kept = cache_dir() / "graphs" / f"{_identify(model, folder, source)}.safetensors"
    if not kept.exists():
        with locks.one_at_a_time(kept.parent, "builds a decoding graph"):
            if not kept.exists():
                graph = _build(model, folder, source)
                try:
                    cache_entries.claim(kept.parent, cache_kinds.GRAPHS)
                    decoding_graph.write(kept, graph)
                except OSError:  # without a writable cache it is rebuilt each time
                    return WordSearch(model, graph)
    try:
        return WordSearch(model, decoding_graph.read(kept))
    except ValueError as error:
        raise ValueError(f"{error} Remove it: it is made anew.") from None


def _build(model: AcousticModel, folder: Path, source: Path) -> DecodingGraph:
    """Builds the graph of an n-gram model, showing progress for large vocabularies."""
    from rich.console import Console

    from ...core.runs.progress import Amount

    words = pronunciations.keep_pronounceable_in_run(respelling.read_words(source), folder)
    names = words.words[len(SPECIAL) :]
    console = Console(stderr=True, quiet=len(names) < MANY)
    with Amount(2, "parts of the decoding graph", console=console) as amount:
        spoken = pronunciations.of_run(folder, None, names)
        amount.report(1, f"{len(names)} words have pronunciations")
        graph = decoding_graph.build(spoken, words, model.tying)
        amount.report(2, f"{len(graph.automaton.sources)} arcs")
    return graph


def _identify(model: AcousticModel, folder: Path, language_model: Path) -> str:
    """A cache key over all inputs of a graph."""
    lexicon = json.loads((folder / "config.json").read_text(encoding="utf-8"))["lexicon"]
    digest = hashlib.sha256(decoding_graph.FORMAT.encode())
    digest.update(json.dumps([model.tying.to_json(), lexicon]).encode())
    for path in (folder / LEXICON, Path(lexicon), language_model):
        if path.is_file():
            with path.open("rb") as file:
                digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()[:32]


def transcribe(search: WordSearch, waveforms: Sequence[np.ndarray]) -> list[Transcript]:
    """Transcribes recordings.

    Args:
        search: the recognizer and its graph.
        waveforms: recordings ``[samples]`` in [-1, 1] at its sample rate.

    Returns:
        The best hypothesis of each; a label's time is the start of its word.  Recordings longer
        than `LONGEST_SECONDS` are cut at their pauses.
    """
    sample_rate = search.model.data.sample_rate
    cuts = [
        pauses.cut(recording, sample_rate, max_seconds=LONGEST_SECONDS) for recording in waveforms
    ]
    pieces = [
        (start / sample_rate, waveform[start:end])
        for waveform, cut in zip(waveforms, cuts, strict=True)
        for start, end in itertools.pairwise(cut)
    ]
    of_pieces = _score_in_parts(search, (sound for _, sound in pieces))
    nbest_lists = [
        [_transcript(find(search, scores)).after(start)]
        for (start, _), scores in zip(pieces, of_pieces, strict=True)
    ]
    parts = iter(nbest_lists)
    return [join_pieces(list(itertools.islice(parts, len(cut) - 1)), 1)[0] for cut in cuts]


def _score_in_parts(search: WordSearch, waveforms: Iterable[np.ndarray]) -> Iterator[np.ndarray]:
    """Yields the log likelihoods of each recording, of which only a few are in memory at once."""
    samples_of_frame = FRAME_SECONDS * search.model.data.sample_rate
    part, num_scores = [], 0.0
    for waveform in waveforms:
        part.append(waveform)
        num_scores += len(waveform) / samples_of_frame * len(search.model.log_priors)
        if len(part) == TOGETHER or num_scores >= _MOST_SCORES:
            yield from search.model.log_likelihoods(part)
            part, num_scores = [], 0.0
    if part:
        yield from search.model.log_likelihoods(part)


def transcribe_words(search: WordSearch, waveform: np.ndarray) -> tuple[Transcript, list[Word]]:
    """Transcribes a recording, with word times and confidences."""
    (scores,) = search.model.log_likelihoods([waveform])
    decoded = find(search, scores)
    return _transcript(decoded), _time_words(search, decoded, scores)


def transcribe_nbest_words(
    search: WordSearch, waveform: np.ndarray, nbest: int
) -> tuple[list[Transcript], list[Word]]:
    """The `nbest` likeliest texts of a recording, and the timed words of the first."""
    (scores,) = search.model.log_likelihoods([waveform])
    paths = _find_nbest(search, scores, nbest)
    return [*map(_transcript, paths)], _time_words(search, paths[0], scores)


def _time_words(search: WordSearch, decoded: Decoded, scores: np.ndarray) -> list[Word]:
    """The words of a path, with their times in seconds and their confidences."""
    word_confidences = confidences(search.graph, decoded, scores, search.model.log_priors)
    return [
        Word(word.text, word.start * FRAME_SECONDS, word.end * FRAME_SECONDS, confidence)
        for word, confidence in zip(decoded.words, word_confidences, strict=True)
    ]


def _find_nbest(search: WordSearch, scores: np.ndarray, nbest: int) -> list[Decoded]:
    """The likeliest paths with distinct texts, of log likelihoods ``[frames, pdfs]``."""
    if not len(scores):
        return [find(search, scores)]
    by_text: dict[str, Decoded] = {}
    for path in _best_paths(search, scores, nbest):
        decoded = keep_spoken(search.graph, path, scores, search.model.log_priors)
        by_text.setdefault(decoded.text, decoded)
    return list(by_text.values())


def _best_paths(search: WordSearch, scores: np.ndarray, number: int) -> list[Decoded]:
    """The `number` best paths with distinct words, reranked by the rescorer if there is one."""
    return graph_decoding.decode_nbest(
        search.graph,
        scores,
        number if search.rescorer is None else max(number, RESCORED),
        acoustic_scale=search.acoustic_scale,
        beam=search.beam,
        rescorer=search.rescorer,
    )[:number]


def decode(search: WordSearch, log_likelihoods: Sequence[np.ndarray]) -> list[Transcript]:
    """The best transcript of each recording, from its log likelihoods ``[frames, pdfs]``."""
    return [_transcript(find(search, scores)) for scores in log_likelihoods]


def find(search: WordSearch, scores: np.ndarray) -> Decoded:
    """The likeliest words with their frames, of likelihoods ``[frames, pdfs]``."""
    if not len(scores):  # too short for a frame
        return Decoded((), (), 0.0, complete=True)
    if search.rescorer is None:
        decoded = graph_decoding.decode(
            search.graph, scores, acoustic_scale=search.acoustic_scale, beam=search.beam
        )
    else:
        (decoded,) = _best_paths(search, scores, 1)
    return keep_spoken(search.graph, decoded, scores, search.model.log_priors)


def tune(
    search: WordSearch,
    waveforms: Iterable[np.ndarray],
    error: Callable[[list[Transcript]], float],
    scales: Sequence[float],
) -> tuple[WordSearch, list[float]]:
    """Chooses the acoustic scale on held-out recordings.

    Args:
        search: the recognizer and its graph.
        waveforms: the recordings.
        error: of their transcripts, the smaller the better.
        scales: the candidates.

    Returns:
        The search with the best scale (ties go to the first), and the error of each.
    """
    tried = [dataclasses.replace(search, acoustic_scale=scale) for scale in scales]
    by_scale: list[list[Transcript]] = [[] for _ in tried]
    for scores in _score_in_parts(search, waveforms):
        for transcripts, candidate in zip(by_scale, tried, strict=True):
            transcripts += decode(candidate, [scores])
    errors = list(map(error, by_scale))
    return tried[int(np.argmin(errors))], errors


def _transcript(decoded: Decoded) -> Transcript:
    """Decoded words as a transcript, in which each letter has the start time of its word."""
    labels: list[tuple[str, float]] = []
    for word in decoded.words:
        start = word.start * FRAME_SECONDS
        labels += [(letter, start) for letter in (" " if labels else "") + word.text]
    return Transcript(decoded.text, labels, decoded.score)
