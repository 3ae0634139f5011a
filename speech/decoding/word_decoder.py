"""The search for words in the logits of a script's acoustic model.

`word_search` does the same for a stored recognizer, from its recordings.
"""

import dataclasses
import os

import numpy as np
from jax.typing import ArrayLike

from ..graphs import decoding_graph, graph_decoding, ngram, pronunciations, respelling
from ..graphs.decoding_graph import DecodingGraph
from ..graphs.hmm.frame_alignment import FrameAlignment
from ..graphs.lexicon import Lexicon
from ..runtime.numpy_layers import log_softmax
from .confidence import keep_spoken
from .word_search import WordSearch


class WordDecoder:
    """Finds words in the logits of an `AcousticModel`, by a Viterbi search in a decoding graph.

    The graph is composed of the HMM states, the lexicon and an n-gram language model, and only that
    model's words are recognized. The search runs on the host, outside `jax.jit`. To transcribe
    recordings with it, pass it to `save`.

    Args:
        alignment: the result of `align_frames` that the acoustic model is trained on.
        language_model: an ARPA file, as `gossamer train ngram` writes it. The default is a trigram
            model of the training texts. Tens of thousands of words take minutes to compose.
        acoustic_scale: weight of the acoustic log-likelihoods against the language model.

    Example:
        >>> from gossamer import speech
        >>> corpus = speech.open_data("prompts")
        >>> alignment = speech.align_frames(corpus, num_pdfs=100, lexicon="graphemic")
        >>> targets = alignment.targets[0][None]  # in place of a trained model's logits
        >>> logits = 30 * jax.nn.one_hot(targets, alignment.num_pdfs)
        >>> speech.WordDecoder(alignment).decode(logits) == [corpus.train.texts[0]]
        True
    """

    def __init__(
        self,
        alignment: FrameAlignment,
        *,
        language_model: str | os.PathLike[str] | None = None,
        acoustic_scale: float = DecodingGraph.acoustic_scale,
    ):
        if not acoustic_scale > 0:
            raise ValueError(f"`acoustic_scale` must be positive, got {acoustic_scale}.")
        if language_model is None:
            ngrams = ngram.train(alignment.texts)
        else:
            ngrams = pronunciations.keep_pronounceable(
                respelling.read_words(language_model),
                alignment.lexicon,
                alignment.lexicon_name,
                alignment.language,
            )
        graph = decoding_graph.build(_extend_lexicon(alignment, ngrams), ngrams, alignment.tying)
        self.alignment = alignment
        self.graph = dataclasses.replace(graph, acoustic_scale=acoustic_scale)

    def decode(
        self, logits: ArrayLike, paddings: ArrayLike | None = None, *, beam: float = WordSearch.beam
    ) -> list[str]:
        """Returns the likeliest text of each recording, in the order of the flattened batch.

        Args:
            logits: the acoustic model's outputs, ``[..., frames, num_pdfs]``, with any batch and
                device axes.
            paddings: ``[..., frames]``, 1 at padded frames; None if there are none.
            beam: largest score difference to the best path at each frame. A narrower beam is
                faster, but may miss the likeliest text.
        """
        if not beam > 0:
            raise ValueError(f"`beam` must be positive, got {beam}.")
        scores = np.asarray(logits, np.float32)
        is_padded = (
            np.zeros(scores.shape[:-1], bool) if paddings is None else np.asarray(paddings) != 0
        )
        if scores.ndim < 2 or scores.shape != (*is_padded.shape, self.graph.num_pdfs):
            raise ValueError(
                f"`logits` must be [..., frames, {self.graph.num_pdfs}] and `paddings` "
                f"[..., frames], got {scores.shape} and {is_padded.shape}."
            )
        rows = np.ndindex(scores.shape[:-2])
        return [self._decode_one(scores[row][~is_padded[row]], beam) for row in rows]

    def _decode_one(self, logits: np.ndarray, beam: float) -> str:
        if not len(logits):
            return ""
        log_priors = self.alignment.log_priors
        log_likelihoods = log_softmax(logits) - log_priors  # Bayes' rule, up to a constant
        found = graph_decoding.decode(
            self.graph,
            log_likelihoods,
            acoustic_scale=self.graph.acoustic_scale,
            beam=beam,
        )
        return keep_spoken(self.graph, found, log_likelihoods, log_priors).text


def _extend_lexicon(alignment: FrameAlignment, ngrams: ngram.NGram) -> Lexicon:
    """Adds the pronunciations of the language model's words that the training texts lack."""
    known = alignment.lexicon
    missing = [word for word in ngrams.words[len(ngram.SPECIAL) :] if word not in known]
    if not missing:
        return known
    others = pronunciations.load(
        alignment.lexicon_name, missing, phones=alignment.tying.phones, language=alignment.language
    )
    return Lexicon({**known.pronunciations, **others.pronunciations})
