"""Decoding options of each family of recognizers; without NumPy, for quick help.

A hybrid is an HMM recognizer with a neural acoustic model, decoded by a search over a graph of
words. The external language model is added in shallow fusion, and the source model is subtracted.
"""

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Literal

if TYPE_CHECKING:
    from .word_search import AcousticModel, WordSearch


@dataclasses.dataclass(frozen=True, kw_only=True)
class SearchOptions:
    """Decoding options for transducers, including Parakeet."""

    beam: int = 1
    """Beam width. 1 is greedy decoding, and 4 to 16 is typical. Wider beams are slower.
    `english-transducer` has different defaults for this option and the next five."""
    language_model: Path | None = None
    """Language model for shallow fusion: a run folder or packed model file from
    `gossamer train language-model`, or a word n-gram model (.arpa, .arpa.gz)."""
    language_weight: float = 0.3
    """Weight of the language model's log probability."""
    source_model: Path | None = None
    """Source language model for density ratio fusion. It is trained on the speech model's training
    transcripts, and its score is subtracted. Requires `--language-model`."""
    source_weight: float = 0.2
    """Weight of the source language model's log probability."""
    length_reward: float = 0.0
    """Score bonus per character, to offset the language model's preference for short
    transcripts."""

    @property
    def weighted_paths(self) -> dict[str, tuple[Path, float]]:
        """The path and weight of each language model that is set, as "external" or "source".

        This is the form that `packed_transducer.read` accepts.
        """
        both = {
            "external": (self.language_model, self.language_weight),
            "source": (self.source_model, self.source_weight),
        }
        return {name: (path, weight) for name, (path, weight) in both.items() if path is not None}

    def check(self) -> None:
        """Raises `ValueError` for inconsistent options."""
        if self.beam < 1:
            raise ValueError(f"`--beam` must be at least 1, got {self.beam}; 1 is greedy search.")
        if self.source_model is not None and self.language_model is None:
            raise ValueError("`--source-model` needs `--language-model`; give both, or neither.")
        if self.language_model is not None and self.beam == 1:
            raise ValueError("`--language-model` needs a beam search; add `--beam 8`.")
        for name in ("language_weight", "source_weight"):
            if getattr(self, name) < 0:
                raise ValueError(
                    f"`--{name.replace('_', '-')}` must be at least 0, got {getattr(self, name)}."
                )

    def describe(self) -> str | None:
        """Summarizes the options for a report; None for greedy search.

        An example is "beam of 8, language model 0.3, 0.5 a letter", whose last part is the length
        reward.
        """
        words = [] if self.beam == 1 else [f"beam of {self.beam}"]
        if self.language_model is not None:
            words.append(f"language model {self.language_weight:g}")
        if self.source_model is not None:
            # The minus sign shows that this model's score is subtracted.
            words.append(f"source model -{self.source_weight:g}")
        if self.language_model is not None:
            words.append(f"{self.length_reward:g} a letter")
        return ", ".join(words) or None


@dataclasses.dataclass(frozen=True, kw_only=True)
class GraphOptions:
    """Decoding options for hybrid models."""

    arpa: Path | None = None
    """N-gram language model (see `gossamer train ngram`). Defaults to the model estimated from the
    training transcripts."""
    acoustic_scale: float | None = None
    """Weight of the acoustic log-likelihoods. Defaults to 0.2, or to the value set at export."""
    beam: float | None = None
    """Pruning threshold: the maximum score difference from the best path, in nats. Defaults to 14.
    In `speech.load`, this option is named `graph_beam`."""
    rescore: Path | None = None
    """N-gram language model for rescoring the 20 best hypotheses. Use this for a model that is too
    large for the decoding graph."""

    def open_run(self, folder: Path, model: "AcousticModel | None" = None) -> "WordSearch":
        """Loads the graph decoder of a finished hybrid run, and applies these options to it.

        Args:
            folder: of the run.
            model: its acoustic model; by default loaded to run in JAX.

        Raises:
            ValueError: if the folder holds no finished run, or an option is out of range.
        """
        from ..graphs.respelling import read_words
        from . import word_search

        rescorer = None if self.rescore is None else read_words(self.rescore)
        search = word_search.open_run(folder, language_model=self.arpa, model=model)
        options = {"acoustic_scale": self.acoustic_scale, "beam": self.beam, "rescorer": rescorer}
        # An option that is None keeps the search's own value.
        given = {name: value for name, value in options.items() if value is not None}
        return dataclasses.replace(search, **given)


@dataclasses.dataclass(frozen=True, kw_only=True)
class BiasOptions:
    """Hotword and domain biasing for any model (other words can still be recognized)."""

    BEAM: ClassVar[int] = 4  # the default with hotwords, for a model that would search greedily

    words: Path | None = None
    """File of hotwords (names, products and terms to prefer), with one word or phrase per line."""
    domain: Path | None = None
    """In-domain text with one sentence per line, or an n-gram model of such text (.arpa,
    .arpa.gz)."""
    boost: float = 1.0
    """Strength of hotword and domain biasing. Higher values recognize more of the favored words,
    but also cause more false positives."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class WhisperOptions:
    """Whisper options (the weight bit width also applies to Parakeet)."""

    bits: Literal[4, 8, 32] = 4
    """Weight bit width for Whisper or Parakeet. The model is quantized on first use and cached."""
    language: str | None = None
    """Spoken language, such as `de`. Defaults to the language that the model specifies, and is
    otherwise detected."""
    translate: bool = False
    """Translate the speech into English with Whisper."""
    full_windows: bool = False
    """Pad all audio to 30 s, as in Whisper's training. Several times slower on short recordings."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class ParakeetOptions:
    """Options of Parakeet models; `SearchOptions` explains those of the search."""

    BIASED_BEAM: ClassVar[int] = 16  # the default with hotwords; pruning makes it cheap
    # The default `length_reward`. Without one, a beam skips words by blanks of long durations.
    PLAIN_REWARD: ClassVar[float] = 0.3
    FUSED_REWARD: ClassVar[float] = 1.0  # with a language model

    bits: Literal[4, 8, 32] = 4
    activation_bits: Literal[4, 8] = 8
    beam: int = 1
    domain: Path | None = None  # a text, whose n-grams are counted and take the next one's place
    language_model: Path | None = None
    # Chosen on development recordings, see docs/experiments/parakeet.md.
    language_weight: float = 0.6
    source_weight: float = 0.25  # of the transducer's own language model
    length_reward: float | None = None  # for each token; the default follows the search

    def check(self) -> None:
        """Raises `ValueError` for inconsistent options."""
        if self.domain is not None and self.language_model is not None:
            raise ValueError("give Parakeet a text by `--domain`, or `--language-model`; not both.")
        # Reuse the transducers' checks; a domain text becomes a language model.
        SearchOptions(
            beam=self.beam,
            language_model=self.language_model or self.domain,
            language_weight=self.language_weight,
            source_weight=self.source_weight,
        ).check()
        if self.bits not in (4, 8, 32):
            raise ValueError(f"`bits` must be 4, 8 or 32, got {self.bits}.")
        allowed_activation_bits = (4, 8) if self.bits == 4 else (8,)
        if self.activation_bits not in allowed_activation_bits:
            raise ValueError(
                f"`activation_bits` must be 8, or 4 with weights of 4 bits; got "
                f"{self.activation_bits} with {self.bits}."
            )
