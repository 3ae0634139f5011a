"""Frame targets for a hybrid's training script, found as `gossamer train hybrid` finds them."""

import os
from collections.abc import Sequence

from ....core.guards import user_warnings
from ....core.runs import run_folder
from ....core.training import runner
from ...config import hybrid_folder, stored_paths
from ...config.hybrid import HybridRun
from ...config.run import DataConfig
from ...corpora.corpus import Corpus
from ...graphs import pronunciations
from ...graphs.hmm.frame_alignment import FrameAlignment
from ...networks.acoustic_model import count_priors
from ...runtime import packed_hybrid
from . import hybrid_targets


def align_frames(
    corpus: Corpus,
    *,
    num_pdfs: int | None = None,
    lexicon: str | os.PathLike[str] | None = None,
    model: str | os.PathLike[str] | None = None,
) -> FrameAlignment:
    """Finds the tied HMM state of each frame of the training split: the targets of a DBLSTM.

    Without `model`, it needs only the recordings and their texts (a flat start). Linear
    discriminants align the frames to the phones, and decision trees then tie the states of phones
    in similar contexts. The result depends only on the arguments, so a resumed script can call this
    again. A frame lasts 20 ms, as those of `features.extract` do.

    Args:
        corpus: the result of `open_data`.
        num_pdfs: the most tied states, by default 400; the papers have 32,000 for 2,000 hours. A
            small corpus gets fewer, and each phone has at least two.
        lexicon: "cmu" (the CMU dictionary, of the extra ``hybrid``), "graphemic" (letters as
            phones), or a file with a word and its phones on each line. The default is "cmu" for
            English, and "graphemic" for other languages.
        model: a trained hybrid that aligns instead, with its own states, priors and lexicon: a
            folder of `save` or of `gossamer train hybrid`, or a bundled one such as "english".

    Returns:
        The alignment, for `batches` and `WordDecoder`. Its `num_pdfs` sizes the `AcousticModel`.

    Raises:
        ValueError: if a word has no pronunciation, or every recording is too short for its text.

    Example:
        >>> from gossamer import speech
        >>> corpus = speech.open_data("prompts")
        >>> alignment = speech.align_frames(corpus, num_pdfs=100, lexicon="graphemic")
        >>> alignment.num_pdfs, len(alignment.targets) == len(corpus.train)
        (100, True)
    """
    words = sorted({word for text in corpus.train.texts for word in text.split()})
    if not words:
        raise ValueError(
            f"`corpus` {corpus.name} has no texts to train on; name some in its column `split`."
        )
    if model is None:
        alignment = _start_flat(corpus, words, num_pdfs, lexicon)
    elif num_pdfs is None and lexicon is None:
        alignment = _align_by_model(corpus, words, os.fspath(model))
    else:
        raise ValueError(
            "`model` has its own states and lexicon; leave out `num_pdfs` and `lexicon`."
        )
    unaligned = [index for index, frames in enumerate(alignment.targets) if frames is None]
    if unaligned:
        user_warnings.warn(
            f"{len(unaligned)} of {len(corpus.train)} recordings do not fit their texts, such as "
            f"{corpus.train[unaligned[0]].name}. All their frames count as padding."
        )
    return alignment


def _start_flat(
    corpus: Corpus,
    words: Sequence[str],
    num_pdfs: int | None,
    lexicon: str | os.PathLike[str] | None,
) -> FrameAlignment:
    if num_pdfs is not None and num_pdfs < 1:
        raise ValueError(f"`num_pdfs` must be positive, got {num_pdfs}.")
    language = (corpus.data_config or DataConfig()).text_language
    name = os.fspath(lexicon or ("cmu" if language == "en" else "graphemic"))
    if name == "cmu" and language != "en":
        raise ValueError(f"`lexicon` cmu is English, but the corpus is {language}; leave it out.")
    spoken = pronunciations.load(name, words, language=language)
    run = HybridRun(DataConfig(sample_rate=corpus.sample_rate), pdfs=num_pdfs or HybridRun.pdfs)
    tying, targets = hybrid_targets.start_flat(run, corpus.train, spoken, runner.console())
    log_priors = count_priors([x for x in targets if x is not None], tying.num_pdfs)
    texts = tuple(corpus.train.texts)
    return FrameAlignment(tuple(targets), texts, log_priors, tying, spoken, name, language)


def _align_by_model(corpus: Corpus, words: Sequence[str], model: str) -> FrameAlignment:
    folder = hybrid_folder.find(model)
    if folder is None:
        raise ValueError(
            f"`model` must be the folder of a hybrid, or one of {hybrid_folder.shipped()}, got "
            f"{model}."
        )
    hybrid = packed_hybrid.read(folder / hybrid_folder.PACKED)
    if hybrid.data.sample_rate != corpus.sample_rate:
        raise ValueError(
            f"`model` {model} needs {hybrid.data.sample_rate} Hz, got {corpus.sample_rate}; pass "
            "that `sample_rate` to `open_data`."
        )
    spoken = pronunciations.of_run(folder, None, words)
    targets = hybrid_targets.find_targets(hybrid, corpus.train, spoken, runner.console())
    return FrameAlignment(
        tuple(targets),
        tuple(corpus.train.texts),
        hybrid.log_priors,  # The few recordings of an adaptation would estimate them poorly.
        hybrid.tying,
        spoken,
        stored_paths.find(run_folder.read_config(folder)["lexicon"], folder),
        hybrid.data.text_language,
    )
