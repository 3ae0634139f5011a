"""Decoding graphs: the composed automaton of HMM states, lexicon and grammar.

The composition HCLG of four automata (``graph_parts``): H expands phones in context to HMM states,
C phones to phones in context, L words to phones, and G scores sentences. It is determinized and
minimized, so that words share common parts, before the HMM self-loops are added.

Input label ``2 i + 1`` enters the HMM state in row ``i`` of ``DecodingGraph.states``, and
``2 i + 2`` stays in it. Hence a path gives the phone boundaries, and many inputs may share a
distribution ("pdf"). Output ``i + 1`` is word ``i``.

References:
    M. Mohri, F. Pereira and M. Riley, Speech Recognition with Weighted Finite-State Transducers,
    2008 (Springer Handbook of Speech Processing).
"""

import contextlib
import dataclasses
import functools
import json
import lzma
import os
import shutil
import tempfile
import zlib
from collections.abc import Iterator
from typing import Any

import numpy as np
from safetensors import SafetensorError, safe_open

from ...core.files import whole_file
from ...core.guards import limits
from ...core.quantization.files import packed_file
from . import graph_parts
from .automaton import NOTHING, Automaton, from_fst, kaldifst, to_fst
from .graph_parts import Tying
from .lexicon import Lexicon
from .ngram import SPECIAL, NGram

FORMAT = "gossamer-decoding-graph-1"

_EXACT = 2.0**-16  # tolerance of cost comparisons
_COARSE = 2.0**-5  # cost resolution of small files
_XZ = b"\xfd7zXZ"  # magic bytes of compressed files
_NUMBERS = [{"id": lzma.FILTER_LZMA2, "preset": 6, "lc": 0, "lp": 2, "pb": 2}]  # of 32 bits
_DAMAGE = (
    *(OSError, EOFError, lzma.LZMAError, zlib.error, SafetensorError),
    *(KeyError, TypeError, AttributeError, ValueError, RecursionError),
)


@dataclasses.dataclass(frozen=True, eq=False)
class DecodingGraph:
    """An HCLG graph with its symbol tables.

    Attributes:
        automaton: from HMM states to words.
        states: [HMM states, 3] int32 phone, position within the phone, and pdf.
        phones: names of the phones, silence among them.
        lexicon: the words in the order of their outputs.
        num_pdfs: number of distributions that the acoustic model has.
        acoustic_scale: weight of the acoustic log-likelihoods that suits these words.
    """

    automaton: Automaton
    states: np.ndarray
    phones: tuple[str, ...]
    lexicon: Lexicon
    num_pdfs: int
    acoustic_scale: float = 0.2

    def __post_init__(self) -> None:
        """Refuses arrays that are malformed or index beyond their tables, as from a bad file.

        Arcs must also be sorted by their source, and some state must be final.
        """
        sources, targets, inputs, outputs, costs, finals = self.automaton
        valid = (
            len({len(column) for column in self.automaton[:5]}) == 1
            and all(column.ndim == 1 for column in self.automaton)
            and all(x.dtype.kind == "i" for x in (*self.automaton[:4], self.states))
            and self.states.ndim == 2
            and self.states.shape[1] == 3
            and _within(sources, len(finals))
            and _within(targets, len(finals))
            and bool(np.all(np.diff(sources) >= 0))
            # Label 0 is epsilon. Each HMM state has two inputs, to enter and to stay; each word has
            # one output.
            and _within(inputs, 2 * len(self.states) + 1)
            and _within(outputs, len(self.lexicon) + 1)
            # The columns of `states` are phone, position in the phone, and pdf.
            and _within(self.states[:, 0], len(self.phones))
            and _within(self.states[:, 2], self.num_pdfs)
            and not np.isnan(costs).any()
            and bool(np.isfinite(finals).any())
        )
        if not valid:
            raise ValueError("`automaton` must fit `states`, `phones` and `lexicon`, but does not.")

    @functools.cached_property
    def words(self) -> tuple[str, ...]:
        """All words."""
        return tuple(self.lexicon.pronunciations)

    @functools.cached_property
    def fst(self) -> Any:
        """The automaton as a ``kaldifst.StdVectorFst``."""
        return to_fst(self.automaton)

    @property
    def input_pdfs(self) -> np.ndarray:
        """[inputs] int32: input ``i + 1`` has the distribution ``input_pdfs[i]``."""
        return np.repeat(self.states[:, 2], 2)


def build(
    lexicon: Lexicon, model: NGram, tying: Tying, *, stay: float = 0.5, silence: float = 0.5
) -> DecodingGraph:
    """Composes a decoding graph.

    Args:
        lexicon: pronunciations of all words of `model`; others are left out.
        model: the language model.
        tying: HMM states of the phones in context.
        stay: self-loop probability of an HMM state.
        silence: probability of a silence before, between and after words.

    Raises:
        ValueError: if a word has no pronunciation, or a phone no HMM.
    """
    for name, value in (("stay", stay), ("silence", silence)):
        if not 0 < value < 1:
            raise ValueError(f"`{name}` must lie between 0 and 1, got {value}.")
    fst = kaldifst()
    lexicon = lexicon.of(model.words[len(SPECIAL) :])
    if missing := sorted(set(lexicon.phones) - set(tying.phones)):
        raise ValueError(
            f"`tying` must have all phones of the lexicon, but has no {', '.join(missing)}; train "
            "it with this lexicon."
        )
    phones = tuple(tying.phones)
    spoken = graph_parts.lexicon_automaton(lexicon, phones, silence=silence)
    grammar = to_fst(graph_parts.grammar_automaton(model, lexicon, spoken.back_off))
    words = _simplify(_compose(to_fst(spoken.automaton), grammar))
    in_context, windows = fst.compose_context(spoken.marks, 3, 1, words)
    hmm = graph_parts.hmm_automaton(windows, phones, tying)
    composed = from_fst(_simplify(_compose(to_fst(hmm.automaton), in_context), minimize=False))
    read = np.where(composed.inputs > len(hmm.states), NOTHING, composed.inputs)  # no marks
    unmarked = to_fst(composed._replace(inputs=read))
    fst.minimize_encoded(unmarked, delta=_EXACT)
    automaton = graph_parts.add_loops(from_fst(unmarked), stay=stay)
    return DecodingGraph(automaton, hmm.states, phones, lexicon, tying.num_pdfs)


def write(path: str | os.PathLike[str], graph: DecodingGraph, *, small: bool = False) -> None:
    """Writes a graph into one file, atomically.

    `small` rounds costs to 1/32 and compresses to about a seventh; such a file loads more slowly.
    """
    header = {
        "format": FORMAT,
        "phones": json.dumps(graph.phones),
        "lexicon": json.dumps(dict(graph.lexicon.pronunciations)),
        "num_pdfs": str(graph.num_pdfs),
        "acoustic_scale": str(graph.acoustic_scale),
    }
    automaton = graph.automaton
    if small:
        costs, finals = (
            np.round(x / _COARSE) * _COARSE for x in (automaton.costs, automaton.finals)
        )
        automaton = automaton._replace(costs=costs, finals=finals)
    tensors = automaton._asdict() | {"states": graph.states}
    content = packed_file.serialize(tensors, header)
    whole_file.write_bytes(path, lzma.compress(content, filters=_NUMBERS) if small else content)


def read(path: str | os.PathLike[str]) -> DecodingGraph:
    """Loads a graph; raises `ValueError` if the file holds none.

    The file is one of `write`: safetensors, perhaps compressed, with the automaton and the HMM
    states as tensors, and the phones and the lexicon as JSON in its metadata. A checksum is
    verified if it has one.
    """
    try:
        with _plain(path) as plain, safe_open(plain, framework="numpy") as file:
            header = packed_file.join_header(file)
            if header.get("format") != FORMAT:
                raise ValueError(f"its format is {header.get('format')!r:.80}, not {FORMAT!r}")
            tensors = {name: file.get_tensor(name) for name in (*Automaton._fields, "states")}
            if "sha256" in header and header["sha256"] != packed_file.checksum(header, tensors):
                raise ValueError("it is damaged: its checksum differs")
            pronunciations = json.loads(header["lexicon"])
            return DecodingGraph(
                Automaton(*(tensors[name] for name in Automaton._fields)),
                tensors["states"],
                tuple(json.loads(header["phones"])),
                Lexicon({word: tuple(map(tuple, said)) for word, said in pronunciations.items()}),
                int(header["num_pdfs"]),
                float(header.get("acoustic_scale", DecodingGraph.acoustic_scale)),
            )
    except _DAMAGE as error:
        raise ValueError(
            f"{os.fspath(path)}: must be a decoding graph ({whole_file.reason(error):.200})."
        ) from error


@contextlib.contextmanager
def _plain(path: str | os.PathLike[str]) -> Iterator[str | os.PathLike[str]]:
    """The path of the file, or of a temporary decompressed copy."""
    with open(path, "rb") as file:
        if not file.peek().startswith(_XZ):
            yield path
            return
        with tempfile.NamedTemporaryFile() as plain, limits.unpack(file, lzma.open) as unpacked:
            shutil.copyfileobj(unpacked, plain)
            plain.flush()
            yield plain.name


def _compose(left: Any, right: Any) -> Any:
    """Composes two FSTs, sorting their arcs in place."""
    fst = kaldifst()
    fst.arcsort(left, "olabel")
    fst.arcsort(right, "ilabel")
    return fst.compose(left, right)


def _simplify(automaton: Any, *, minimize: bool = True) -> Any:
    """Determinizes and optionally minimizes, in place."""
    fst = kaldifst()
    fst.determinize_star(automaton, delta=_EXACT)
    if minimize:
        fst.minimize_encoded(automaton, delta=_EXACT)
    return automaton


def _within(numbers: np.ndarray, end: int) -> bool:
    """Whether all are in 0..end - 1."""
    return bool(np.all((numbers >= 0) & (numbers < end)))
