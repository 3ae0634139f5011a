"""``gossamer evaluate MODEL``: score a model, and rewrite the report of a run."""

import dataclasses
import functools
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from ..core.files import own_files
from ..core.guards.texts import show
from ..speech.config import bundled, fine_tuning_folder, hybrid_folder
from . import _classifiers
from ._parsing import parse
from .search import ModelOptions, load_options, parse_search

if TYPE_CHECKING:
    from ..speech.config.run import SpeechConfig
    from ..speech.corpora.corpus import Corpus
    from ..speech.decoding.fusion import FusedModels
    from ..speech.decoding.recognizer import Recognizer
    from ..speech.jobs.evaluation import Evaluation

DESCRIPTION = """Evaluate a model on held-out data. For a run folder, also regenerate the report.

examples:
  gossamer evaluate english --data calls.tsv         the bundled model, on your recordings
  gossamer evaluate english-transducer --data calls.tsv
  gossamer evaluate runs/demo --beam 16
  gossamer evaluate parakeet --data calls.tsv
  gossamer evaluate runs/demo --data my/manifest.tsv
  gossamer evaluate runs/demo --beam 8 --language-model runs/external --tune
  gossamer evaluate runs/swb300 --sclite scores      files for NIST's sclite, WER per subset
  gossamer evaluate runs/hybrid --tune               a hybrid model, tuning its acoustic scale
  gossamer evaluate runs/resnet18                    an image classifier
  gossamer evaluate runs/resnet18 --data my/images   the same classifier, on other images
  gossamer evaluate runs/translation --beam 8        a translation model (default beam width: 4)"""
_COMMON = ("--data", "--beam", "--language", "--words", "--language-model", "--tune")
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
    `prompts`, or an image folder. Uses the test split, or all the data if there are no splits,
    except the recordings and speakers that the model has learned. No report is written."""
    sclite: Path | None = None
    """Folder to write references (.stm) and time-marked hypotheses (.ctm) to, for NIST's sclite.
    Also prints the error rate of each subset, such as SWB and CH in Hub5'00."""
    tune: bool = False
    """Tune the language model weights, or a hybrid model's acoustic scale, on the validation
    set."""
    normalizer: Literal["auto", "whisper"] = "auto"
    """Text normalization for scoring. `whisper` transcribes like `gossamer transcribe` and applies
    Whisper's rules for numbers, spellings and contractions. `auto` does the same for Parakeet and
    Whisper models, and when hotwords are used. Either way, "20" equals "twenty"."""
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
    from ..speech import families
    from . import _evaluate_written

    options = load_options(arguments, arguments.run, words)
    # A fine-tuned model is scored on the rows that it held out, unless another corpus is named.
    if fine_tuning_folder.find_network(arguments.run) and not (arguments.tune or arguments.sclite):
        from ..speech.jobs import fine_tuning_report

        if fine_tuning_report.is_own_corpus(Path(arguments.run), arguments.data):
            command = shlex.join(["gossamer", "evaluate", *words])
            return _evaluate_written.evaluate_run(Path(arguments.run), command, options)
    # In these cases, transcribe as `gossamer transcribe` does, and compare with written texts.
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
        return _evaluate_written.evaluate(arguments.run, arguments.data, options)
    if (hybrid := hybrid_folder.find(arguments.run)) is not None:
        return _evaluate_hybrid(hybrid, arguments)
    # What remains is a transducer. With a folder as its data, the user may have meant images.
    folder = Path(arguments.run)
    has_no_model = folder.is_dir() and not (folder / bundled.PACKED).exists()
    if has_no_model and arguments.data is not None and Path(arguments.data).is_dir():
        raise ValueError(
            f"{arguments.run} holds neither an image classifier nor a recognizer; name the folder "
            "of a finished run of `gossamer train`."
        )
    if arguments.tune and arguments.language_model is None:
        raise ValueError("`--tune` chooses the weights of language models; name one.")
    from ..speech.config import stored_paths
    from ..speech.jobs import evaluation
    from ..speech.jobs import transducer as experiment
    from ..speech.training import training_data

    model = experiment.find_recognizer(arguments.run, others=hybrid_folder.shipped())
    language_models = arguments.load_models(model.vocabulary)
    config = stored_paths.find_all(model.config, folder)
    corpus = _load(arguments, config, folder)
    if arguments.data is not None:
        config = dataclasses.replace(
            config, data=training_data.with_corpus(config.data, arguments.data)
        )
    if language_models is not None and arguments.tune:
        arguments = _tune(arguments, model, language_models, config, corpus)
        language_models = arguments.weigh(language_models)
    written = training_data.find_numerals(config, corpus.test)
    # Only a run that is scored on its own corpus gets its report rewritten.
    if arguments.data is None and folder.is_dir():
        result = experiment.score(
            folder,
            model,
            corpus,
            shlex.join(["gossamer", "evaluate", *words]),
            beam=arguments.beam,
            language_models=language_models,
            search=arguments.describe(),
            written=written,
        )
        if arguments.sclite is not None:
            _write_sclite(arguments.sclite, config, corpus, result)
        return 0
    result = evaluation.evaluate(
        model, corpus.test, beam=arguments.beam, language_models=language_models, written=written
    )
    _print(corpus, result)
    if arguments.sclite is not None:
        _write_sclite(arguments.sclite, config, corpus, result)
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


def _evaluate_hybrid(folder: Path, arguments: Arguments) -> int:
    """Prints the word errors of the hybrid recognizer in `folder`; returns the exit status.

    With `--tune` the acoustic scale, the weight of the network against the language model, is first
    chosen on the dev split.
    """
    from ..speech.config import stored_paths
    from ..speech.config.run import SpeechConfig
    from ..speech.decoding import word_search
    from ..speech.jobs import evaluation
    from ..speech.runtime import packed_hybrid
    from ..speech.training import training_data

    model = packed_hybrid.read(folder / hybrid_folder.PACKED)
    search = arguments.graph.open_run(folder, model)
    config = SpeechConfig(data=stored_paths.find_corpus(search.model.data, folder))
    corpus = _load(arguments, config, folder)
    if arguments.data is not None:
        data = training_data.with_corpus(config.data, arguments.data)
        config = SpeechConfig(data=data)
    if arguments.tune:
        written = training_data.find_numerals(config, corpus.dev)
        search, errors = word_search.tune(
            search,
            (utterance.waveform for utterance in corpus.dev),
            lambda best: evaluation.score(corpus.dev.texts, best, written).errors.rate,
            SCALES,
        )
        show(f"{'acoustic_scale':>16}{'dev WER, %':>11}")
        for scale, error in zip(SCALES, errors, strict=True):
            show(f"{scale:>16g}{100 * error:>11.1f}")
        show(f"best: --graph.acoustic-scale {search.acoustic_scale:g}")
    transcribe = functools.partial(word_search.transcribe, search)
    written = training_data.find_numerals(config, corpus.test)
    result = evaluation.evaluate_reader(transcribe, corpus.test, written=written)
    _print(corpus, result)
    if arguments.sclite is not None:
        _write_sclite(arguments.sclite, config, corpus, result)
    return 0


def _load(arguments: Arguments, config: "SpeechConfig", folder: Path) -> "Corpus":
    """Returns the corpus to score, whose test split is not empty; prints how much that is.

    It is `--data`, or else the one in the model's `config`. Raises `ValueError` if it has no test
    recordings, or no dev recordings for `--tune`.
    """
    from ..speech.training import held_out

    corpus = held_out.load(config, arguments.data, folder)
    # A list without splits is loaded with all its recordings in the test split.
    is_whole = not len(corpus.train) + len(corpus.dev)
    if not len(corpus.test) or (arguments.tune and not len(corpus.dev)):
        needed = "dev and test" if arguments.tune else "test"
        raise ValueError(
            f"{corpus.name} must have {needed} recordings, got {len(corpus.train)} train, "
            f"{len(corpus.dev)} dev and {len(corpus.test)} test; name them in its column `split`"
            + ("." if arguments.tune else ", or leave that column out to score the whole list.")
        )
    words = sum(len(text.split()) for text in corpus.test.texts)
    show(
        f"{corpus.name}: scoring {'the whole list' if is_whole else 'the split `test`'}, "
        f"{len(corpus.test)} recordings, {corpus.test.seconds.sum() / 60:.1f} minutes, "
        f"{words} words",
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
    folder: Path, config: "SpeechConfig", corpus: "Corpus", result: "Evaluation"
) -> None:
    """Writes references and hypotheses of the test split into `folder`, for NIST's sclite.

    Prints the errors of each set, such as SWB and CH of Hub5'00, and the command by which NIST's
    tools give the same.
    """
    from ..speech.scoring import sclite_report
    from ..speech.training import training_data

    # A manifest may have an official reference (.stm) beside it.
    source = None if config.data.corpus == "prompts" else config.data.corpus
    rows = training_data.load_rows(config)
    test = dataclasses.replace(corpus.test, texts=tuple(result.references or corpus.test.texts))
    report = sclite_report.write(folder, test, result.transcripts, rows, source=source)
    show(f"\n{'set':<24}{'segments':>9}{'words':>8}{'WER':>8}   sub / del / ins")
    for title, segments, counts in report.scores:
        _, substitutions, deletions, insertions = counts
        kinds = f"{substitutions} / {deletions} / {insertions}"
        show(f"{title:<24}{segments:>9}{counts.words:>8}{100 * counts.rate:>7.1f}%   {kinds}")
    if report.unread:
        show(f"{report.unread} reference segments were not decoded; their words are missing.")
    show(f"The same by NIST's tools: {report.command}")


def _tune(
    arguments: Arguments,
    model: "Recognizer",
    language_models: "FusedModels",
    config: "SpeechConfig",
    corpus: "Corpus",
) -> Arguments:
    """Tries a grid of weights on the development recordings, prints it and takes the best.

    Returns `arguments` with the language model weights and the length reward that gave the fewest
    word errors.
    """
    from ..speech.decoding import fusion
    from ..speech.jobs import evaluation
    from ..speech.training import training_data

    written = training_data.find_numerals(config, corpus.dev)

    def score(columns: list[str], models: "FusedModels | None") -> float:
        result = evaluation.evaluate(
            model,
            corpus.dev,
            timed=False,
            beam=arguments.beam,
            language_models=models,
            written=written,
        )
        row = "".join(f"{column:>16}" for column in columns)
        show(f"{row}{100 * result.errors.rate:>11.1f}")
        return result.errors.rate

    def error(**weights: float) -> float:
        tried = dataclasses.replace(arguments, **weights)
        columns = [f"{value:g}" for value in weights.values()]
        return score(columns, tried.weigh(language_models))

    # Word n-grams predict characters more sharply, so they have a grid of their own.
    grid = dict(WORD_GRID if isinstance(language_models.models[0], fusion.WordModel) else GRID)
    if arguments.source_model is None:
        del grid["source_weight"]
    show("".join(f"{name:>16}" for name in grid) + f"{'dev WER, %':>11}")
    # The first row is the baseline without language models.
    score(["none"] + [""] * (len(grid) - 1), None)
    weights = fusion.tune(error, **grid).weights
    options = [f"--{name.replace('_', '-')} {value:g}" for name, value in weights.items()]
    show(f"best: {' '.join(options)}")
    return dataclasses.replace(arguments, **weights)
