"""``gossamer evaluate MODEL``: score a model, and rewrite the report of a run."""

import dataclasses
import itertools
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import tyro

from ..core.files import own_files
from ..core.guards.texts import show
from ..speech.config import bundled, fine_tuning_folder, hybrid_folder
from . import _classifiers
from ._parsing import parse
from .search import ModelOptions, load_options, parse_search

if TYPE_CHECKING:
    from ..speech.config.run import SpeechConfig
    from ..speech.corpora.corpus import Corpus, Utterance, Utterances
    from ..speech.jobs.evaluation import Evaluation

DESCRIPTION = """Evaluate a model on held-out data. For a run folder, also regenerate the report.

examples:
  gossamer evaluate english --data calls.tsv         the bundled model, on your recordings
  gossamer evaluate english-transducer --data calls.tsv
  gossamer evaluate runs/demo --beam 16
  gossamer evaluate parakeet --data calls.tsv
  gossamer evaluate runs/demo --data my/manifest.tsv --split dev
  gossamer evaluate runs/demo --beam 8 --language-model runs/external --tune
  gossamer evaluate runs/swb300 --sclite scores      files for NIST's sclite, WER per subset
  gossamer evaluate runs/hybrid --tune               a hybrid model, tuning its acoustic scale
  gossamer evaluate runs/resnet18                    an image classifier
  gossamer evaluate runs/resnet18 --data my/images   the same classifier, on other images
  gossamer evaluate runs/translation --beam 8        a translation model (default beam width: 4)"""
_COMMON = ("--data", "--split", "--beam", "--language", "--words", "--language-model", "--tune")
_SCLITE_FILES = "reference.stm", "hypothesis.ctm", "rules.glm", "scores.tsv"

GRID = {  # what `--tune` tries
    "language_weight": (0.1, 0.2, 0.3, 0.5),
    "source_weight": (0.0, 0.1, 0.2, 0.3),
    "length_reward": (0.0, 0.1, 0.2, 0.4),
}
WORD_GRID = {  # for word n-grams, whose character distributions are sharper
    "language_weight": (0.6, 0.9, 1.2),
    "source_weight": (0.0, 0.3, 0.6),
    "length_reward": (0.4, 0.8, 1.2),
}
SCALES = (0.05, 0.1, 0.15, 0.2, 0.3, 0.4, 0.6, 0.8)  # what `--tune` tries for a hybrid


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments(ModelOptions):
    """Evaluation options."""

    run: Annotated[str, tyro.conf.Positional, tyro.conf.arg(metavar="MODEL")]
    """Run folder, export, packed speech model file, bundled model (`english`, `english-transducer`,
    `prompts`, `hybrid`), or the name or folder of a Parakeet or Whisper model. A report is written
    for run folders, except for hybrid models."""
    data: Annotated[str | None, tyro.conf.arg(metavar="DATA")] = None
    """Evaluate on this data instead of the model's own dataset: a manifest of recordings,
    `prompts`, or an image folder. Uses the `--split`, or all the data if there are no splits,
    except the recordings and speakers that the model has learned. No report is written."""
    split: Literal["test", "dev", "train"] = "test"
    """Split of the recordings to score. Only the test split rewrites a run's report."""
    vad: bool = True
    """Use voice activity detection, as `gossamer transcribe` does, for the rows that are too
    long to be decoded whole."""
    sclite: Path | None = None
    """Folder to write references (.stm) and time-marked hypotheses (.ctm) to, for NIST's sclite.
    Also prints the error rate of each subset, such as SWB and CH in Hub5'00."""
    tune: bool = False
    """Tune the language model weights, or a hybrid model's acoustic scale, on the validation
    set."""
    normalizer: Literal["auto", "whisper"] = "auto"
    """Text normalization for scoring. `whisper` applies Whisper's rules for numbers, spellings and
    contractions. `auto` does the same for Parakeet and Whisper models, and when hotwords are used.
    Either way, "20" equals "twenty"."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


@dataclasses.dataclass(frozen=True)
class TranslatorArguments:
    """What to score of a translator."""

    run: Annotated[str, tyro.conf.Positional]
    beam: int = 4


def _parse(words: list[str]) -> Arguments:
    return parse(Arguments, words, "evaluate", DESCRIPTION, common=_COMMON)


def main(words: list[str]) -> int:
    """Runs ``gossamer evaluate``: tells the kind of the model, and scores it on held-out data.

    `words` are the command-line arguments. Returns the exit status.
    """
    arguments = parse_search(_parse, words, lambda parsed: parsed.run)
    arguments.check()
    outputs = [arguments.sclite / name for name in _SCLITE_FILES] if arguments.sclite else []
    with own_files.protect(outputs, overwrite=arguments.overwrite):
        return _evaluate(arguments, words)


def _evaluate(arguments: Arguments, words: list[str]) -> int:
    """Scores the model in the way that suits its kind; returns the exit status."""
    has_classifier = (Path(arguments.run) / "classifier.safetensors").exists()  # or one of texts
    if has_classifier or _classifiers.has_image_classifier(arguments.run):
        return _evaluate_classifier(arguments)
    if (Path(arguments.run) / "translator.safetensors").exists():
        return _evaluate_translator(arguments, words)
    from ..speech.recognizers import families
    from . import _evaluate_written

    options = load_options(arguments, arguments.run, words)
    if not arguments.vad:
        options["vad"] = False
    # A fine-tuned model is scored on the rows that it held out, unless another corpus is named.
    if fine_tuning_folder.find_network(arguments.run) and not (arguments.tune or arguments.sclite):
        from ..speech.jobs.fine_tuning import fine_tuning_report

        if fine_tuning_report.is_own_corpus(Path(arguments.run), arguments.data):
            command = shlex.join(["gossamer", "evaluate", *words])
            split = arguments.split
            return _evaluate_written.evaluate_run(Path(arguments.run), command, options, split)
    # In these cases, the transcripts are compared with the texts as they are written.
    if (
        families.find(arguments.run).pretrained
        or arguments.normalizer == "whisper"
        or arguments.words
        or arguments.domain
    ):
        if arguments.tune or arguments.sclite:
            raise ValueError(
                "Whisper's normalizer goes with neither `--tune` nor `--sclite`; leave them out."
            )
        return _evaluate_written.evaluate(arguments.run, arguments.data, options, arguments.split)
    if (hybrid := hybrid_folder.find(arguments.run)) is not None:
        return _evaluate_hybrid(hybrid, arguments, options)
    return _evaluate_transducer(arguments, options, shlex.join(["gossamer", "evaluate", *words]))


def _evaluate_transducer(arguments: Arguments, options: dict[str, Any], command: str) -> int:
    """Scores a transducer that is loaded with `options`; `command` goes into a run's report."""
    # With a folder as its data, the user may have meant images.
    folder = Path(arguments.run)
    has_no_model = folder.is_dir() and not (folder / bundled.PACKED).exists()
    if has_no_model and arguments.data is not None and Path(arguments.data).is_dir():
        raise ValueError(
            f"{arguments.run} holds neither an image classifier nor a recognizer; name the folder "
            "of a finished run of `gossamer train`."
        )
    if arguments.tune and arguments.language_model is None:
        raise ValueError("`--tune` chooses the weights of language models; name one.")
    from ..speech import api
    from ..speech.config import stored_paths
    from ..speech.jobs import evaluation
    from ..speech.jobs import transducer as experiment
    from ..speech.training import training_data

    # A file of a user's module is told what it needs; any other wrong name, what there is.
    engine = api.load(arguments.run, **options).engine if folder.is_file() else None
    model = experiment.find_recognizer(arguments.run, others=hybrid_folder.shipped())
    engine = engine or api.load(arguments.run, **options).engine
    config = stored_paths.find_all(model.config, folder)
    corpus = _load(arguments, config, folder)
    if arguments.data is not None:
        config = dataclasses.replace(
            config, data=training_data.with_corpus(config.data, arguments.data)
        )
    if arguments.tune:
        weights: dict[str, Any] = _tune(arguments, config, corpus)
        arguments = dataclasses.replace(arguments, **weights)
        engine = api.load(arguments.run, **options | weights).engine
    utterances = getattr(corpus, arguments.split)
    written = training_data.find_numerals(config, utterances)
    result = evaluation.evaluate_engine(engine, utterances, vad=arguments.vad, written=written)
    # Only a run that is scored on its own test split gets its report rewritten.
    if arguments.data is None and folder.is_dir() and arguments.split == "test":
        experiment.report(folder, model, corpus, result, command, search=arguments.describe())
    else:
        _print(corpus, result)
    if arguments.sclite is not None:
        _write_sclite(arguments.sclite, config, utterances, result)
    return 0


def _evaluate_classifier(arguments: Arguments) -> int:
    """Scores an image classifier again, or on other images."""
    from ..core.quantization.files import packing
    from ..language.classification.classifier import FORMAT
    from ..vision import experiment

    path = Path(arguments.run) / experiment.PACKED
    if packing.read_format(path) == FORMAT:
        raise ValueError(
            f"{arguments.run} is a text classifier; its accuracy is in result.json, and "
            "`gossamer explain` explains its predictions."
        )
    if arguments != Arguments(run=arguments.run, data=arguments.data):
        raise ValueError(
            f"{arguments.run} holds an image classifier, which takes no options here but `--data`."
        )
    if arguments.data is None and path.exists():
        experiment.score_run(arguments.run)
    else:
        experiment.score_model(
            Path(arguments.run), Path(arguments.data) if arguments.data else None
        )
    return 0


def _evaluate_translator(arguments: Arguments, words: list[str]) -> int:
    """Scores a translator again, with its own default beam."""
    if dataclasses.replace(arguments, beam=1) != Arguments(run=arguments.run):
        raise ValueError(f"{arguments.run} holds a translator, which takes no options but --beam.")
    from ..language.translation import experiment

    beam = tyro.cli(TranslatorArguments, args=words).beam
    experiment.score_run(arguments.run, beam=beam)
    return 0


def _evaluate_hybrid(folder: Path, arguments: Arguments, options: dict[str, Any]) -> int:
    """Prints the word errors of the hybrid recognizer in `folder`; returns the exit status.

    With `--tune` the acoustic scale, the weight of the network against the language model, is first
    chosen on the dev split.
    """
    from ..speech import api
    from ..speech.config import stored_paths
    from ..speech.config.run import SpeechConfig
    from ..speech.decoding import word_search
    from ..speech.jobs import evaluation
    from ..speech.runtime import packed_hybrid
    from ..speech.training import training_data

    model = packed_hybrid.read(folder / hybrid_folder.PACKED)
    engine = api.load(arguments.run, **options).engine
    config = SpeechConfig(data=stored_paths.find_corpus(model.data, folder))
    corpus = _load(arguments, config, folder)
    if arguments.data is not None:
        data = training_data.with_corpus(config.data, arguments.data)
        config = SpeechConfig(data=data)
    if arguments.tune:
        written = training_data.find_numerals(config, corpus.dev)
        search, errors = word_search.tune(
            arguments.graph.open_run(folder, model),
            (utterance.waveform for utterance in corpus.dev),
            lambda best: evaluation.score(corpus.dev.texts, best, written).errors.rate,
            SCALES,
        )
        show(f"{'acoustic_scale':>16}{'dev WER, %':>11}")
        for scale, error in zip(SCALES, errors, strict=True):
            show(f"{scale:>16g}{100 * error:>11.1f}")
        show(f"best: --graph.acoustic-scale {search.acoustic_scale:g}")
        tuned: dict[str, Any] = options | {"acoustic_scale": search.acoustic_scale}
        engine = api.load(arguments.run, **tuned).engine
    utterances = getattr(corpus, arguments.split)
    written = training_data.find_numerals(config, utterances)
    result = evaluation.evaluate_engine(engine, utterances, vad=arguments.vad, written=written)
    _print(corpus, result)
    if arguments.sclite is not None:
        _write_sclite(arguments.sclite, config, utterances, result)
    return 0


def _load(arguments: Arguments, config: "SpeechConfig", folder: Path) -> "Corpus":
    """Returns the corpus to score, whose `--split` is not empty; prints how much that is.

    It is `--data`, or else the one in the model's `config`. Raises `ValueError` if it has no such
    recordings, or no dev recordings for `--tune`.
    """
    from ..speech.training import held_out

    corpus = held_out.load(config, arguments.data, folder)
    # A list without splits is loaded with all its recordings in the test split.
    is_whole = not len(corpus.train) + len(corpus.dev)
    needed = sorted({arguments.split, "dev"} if arguments.tune else {arguments.split})
    if not all(len(getattr(corpus, split)) for split in needed):
        raise ValueError(
            f"{corpus.name} must have {' and '.join(needed)} recordings, got {len(corpus.train)} "
            f"train, {len(corpus.dev)} dev and {len(corpus.test)} test; name them in its column "
            "`split`"
            + (", or leave that column out to score the whole list." if needed == ["test"] else ".")
        )
    utterances = getattr(corpus, arguments.split)
    words = sum(len(text.split()) for text in utterances.texts)
    scored = "the whole list" if is_whole else f"the split `{arguments.split}`"
    show(
        f"{corpus.name}: scoring {scored}, {len(utterances)} recordings, "
        f"{utterances.seconds.sum() / 60:.1f} minutes, {words} words",
        file=sys.stderr,
    )
    return corpus


def _print(corpus: "Corpus", result: "Evaluation") -> None:
    """Prints a line: word error rate with its interval, character error rate, and speed."""
    errors = result.errors
    show(
        f"{corpus.name}: word error rate {100 * errors.rate:.1f}% "
        f"({100 * errors.low:.1f} to {100 * errors.high:.1f}), "
        f"characters {100 * errors.character_error_rate:.1f}%, "
        f"real-time factor {result.real_time_factor:.3g}"
    )


def _write_sclite(
    folder: Path, config: "SpeechConfig", utterances: "Utterances", result: "Evaluation"
) -> None:
    """Writes references and hypotheses of a split into `folder`, for NIST's sclite.

    Prints the errors of each set, such as SWB and CH of Hub5'00, and the command by which NIST's
    tools give the same.
    """
    from ..speech.scoring import sclite_report
    from ..speech.training import training_data

    # A manifest may have an official reference (.stm) beside it.
    source = None if config.data.corpus == "prompts" else config.data.corpus
    rows = training_data.load_rows(config)
    scored = dataclasses.replace(utterances, texts=tuple(result.references or utterances.texts))
    report = sclite_report.write(folder, scored, result.transcripts, rows, source=source)
    show(f"\n{'set':<24}{'segments':>9}{'words':>8}{'WER':>8}   sub / del / ins")
    for title, segments, counts in report.scores:
        _, substitutions, deletions, insertions = counts
        kinds = f"{substitutions} / {deletions} / {insertions}"
        show(f"{title:<24}{segments:>9}{counts.words:>8}{100 * counts.rate:>7.1f}%   {kinds}")
    if report.unread:
        show(f"{report.unread} reference segments were not decoded; their words are missing.")
    show(f"The same by NIST's tools: {report.command}")


def _tune(arguments: Arguments, config: "SpeechConfig", corpus: "Corpus") -> dict[str, float]:
    """Tries a grid of weights on the development recordings, and prints it.

    Returns the language model weights and the length reward that gave the fewest word errors.
    """
    from ..speech.audio import pauses
    from ..speech.config import packed_recognizer
    from ..speech.decoding import fusion
    from ..speech.graphs import spelling
    from ..speech.jobs import evaluation
    from ..speech.pipeline import transducer
    from ..speech.recognizers import families
    from ..speech.training import training_data
    from ..speech.transcript import join_pieces

    path = Path(arguments.run)
    if path.is_dir():
        path = packed_recognizer.run_file(path)
    elif not path.is_file():
        path = bundled.shipped_file(arguments.run)
    transcriber = families.add_language_models(families.open_transcriber(path), arguments)
    written = training_data.find_numerals(config, corpus.dev)
    families.stay_on_host("`--tune` tries its weights in NumPy")
    max_row_samples = transducer.find_max_row_seconds(transcriber) * transcriber.sample_rate

    def encode(utterance: "Utterance") -> list[Any]:
        waveform, longest = utterance.waveform, transcriber.longest_seconds
        of_sides = corpus.dev.moments_of([utterance]) if transcriber.normalizes_by_side else None
        (moments,) = of_sides or [None]
        if len(waveform) <= max_row_samples:
            return [transcriber.encode(waveform, moments)]
        cuts = pauses.cut(waveform, transcriber.sample_rate, max_seconds=longest)
        return [transcriber.encode(waveform[a:b], moments) for a, b in itertools.pairwise(cuts)]

    encoded = [encode(utterance) for utterance in corpus.dev]  # once, for all weights

    def score(columns: list[str], **weights: float) -> float:
        search = families.make_search(dataclasses.replace(arguments, **weights))
        transcripts = []
        for pieces in encoded:
            lists = [[transcriber.transcript(transcriber.search(x, search)[0])] for x in pieces]
            transcripts += join_pieces(lists, nbest=1)
        rate = evaluation.score(corpus.dev.texts, transcripts, written).errors.rate
        row = "".join(f"{column:>16}" for column in columns)
        show(f"{row}{100 * rate:>11.1f}")
        return rate

    def error(**weights: float) -> float:
        return score([f"{value:g}" for value in weights.values()], **weights)

    # Word n-grams predict characters more sharply, so they have a grid of their own.
    assert arguments.language_model is not None
    grid = dict(WORD_GRID if spelling.is_arpa(arguments.language_model) else GRID)
    if arguments.source_model is None:
        del grid["source_weight"]
    show("".join(f"{name:>16}" for name in grid) + f"{'dev WER, %':>11}")
    # The first row is the baseline without language models.
    score(["none"] + [""] * (len(grid) - 1), **dict.fromkeys(grid, 0.0))
    weights = fusion.tune(error, **grid).weights
    options = [f"--{name.replace('_', '-')} {value:g}" for name, value in weights.items()]
    show(f"best: {' '.join(options)}")
    return weights
