"""Hybrids: an acoustic model in NumPy or JAX, and a search in a graph of words."""

import functools
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from ...config import hybrid_folder
from ...decoding.options import GraphOptions
from ...pipeline.engine import MAX_ROW_SECONDS, Aligned, Engine, Piece, Result
from .record import Family, Model, name_options, pop_bias

if TYPE_CHECKING:
    from ...decoding.biasing import Bias

_KEPT_GRAPHS = 2  # with the hotwords of recordings; each is a copy of the model's whole graph


def _open(model: Model, runtime: str, options: dict[str, Any]) -> Engine:
    from ...decoding import word_search
    from ...runtime import packed_hybrid

    bias = pop_bias(options)
    graph_options = _as_graph_options(options, model)
    path = hybrid_folder.find(model)
    assert path is not None
    network = packed_hybrid.read(path / hybrid_folder.PACKED)

    def add_words(search: word_search.WordSearch, words: "Bias | None") -> word_search.WordSearch:
        if words is None:
            return search
        from ...decoding import hotwords

        return hotwords.add_to_graph(search, path, words)

    @functools.cache
    def open_search() -> word_search.WordSearch:
        return add_words(graph_options.open_run(path, None if runtime == "jax" else network), bias)

    @functools.lru_cache(_KEPT_GRAPHS)
    def search_with(words_of_recording: "Bias | None") -> word_search.WordSearch:
        return add_words(open_search(), words_of_recording)

    # Bad options are refused at once. Without options the graph can wait: alignment needs none.
    if bias or graph_options != GraphOptions():
        open_search()

    def transcribe_one(piece: Piece, nbest: int) -> Result:
        search = search_with(piece.context.bias)
        if nbest > 1:
            return Result(*word_search.transcribe_nbest_words(search, piece.waveform, nbest))
        best, words = word_search.transcribe_words(search, piece.waveform)
        return Result([best], words)

    def transcribe(pieces: Sequence[Piece], nbest: int) -> list[Result]:
        return [transcribe_one(piece, nbest) for piece in pieces]

    def align(blocks: Iterable[np.ndarray], text: str, lexicon: str | None) -> Aligned:
        from .. import _aligning

        return _aligning.by_hybrid(network, path, blocks, text, lexicon)

    return Engine(
        network.data.sample_rate,
        word_search.LONGEST_SECONDS,
        transcribe,
        prepare=open_search,
        align=align,
        takes_words=True,
        max_row_seconds=MAX_ROW_SECONDS,
    )


def _as_graph_options(options: dict[str, Any], model: Model) -> GraphOptions:
    """Builds the options of a hybrid, whose pruning threshold `load` calls `graph_beam`."""
    if unknown := sorted(options.keys() - FAMILY.options - {"beam"}):
        offered = ", ".join(sorted(FAMILY.options))
        raise ValueError(f"{model} has no option `{unknown[0]}`; it takes {offered}.")
    if "beam" in options:
        raise ValueError(
            f"{model} is a hybrid, whose search keeps no fixed number of hypotheses; leave out "
            "`beam`, or set the pruning threshold `graph_beam`, in nats (14 by default)."
        )
    if "graph_beam" in options:
        options["beam"] = options.pop("graph_beam")
    return GraphOptions(**options)


FAMILY = Family(
    "a hybrid",
    hybrid_folder.find,
    _open,
    options=name_options(GraphOptions) - {"beam"} | {"graph_beam"},
    advice="its words are searched in a graph: use `--graph.beam` and `--graph.arpa`",
)
