"""``gossamer alternatives MODEL ... --output FILE``: decode n-best lists of a corpus."""

import dataclasses
import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import tyro

from ..core import spellings
from ..core.guards.texts import one_line, show
from ._parsing import parse
from .search import SearchOptions

if TYPE_CHECKING:
    from ..speech.corpora.corpus import Corpus

DESCRIPTION = """Decode a corpus with one or more speech recognition models and write n-best lists
for n-best label smoothing. Rerun the same command to resume an interrupted run.

examples:
  gossamer alternatives runs/demo --output nbest.jsonl
  gossamer alternatives runs/a runs/b --data my/manifest.tsv --number 5 --output nbest.jsonl
  gossamer train transducer small --label-noise.nbest 0.1 --label-noise.alternatives nbest.jsonl"""
_COMMON = ("--data", "--split", "--number", "--output")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments(SearchOptions):
    """Recognizers, corpus and output."""

    models: Annotated[tuple[str, ...], tyro.conf.Positional]
    """Models to decode with: run folders, packed model files, bundled models, Parakeet or
    Whisper."""
    output: Path
    """JSON Lines file to write. Recordings that are already in the file are skipped."""
    corpus: Annotated[str, spellings.DATA] = "prompts"
    """Corpus to decode: `prompts` (bundled telephone prompts) or the path of a manifest."""
    split: Literal["train", "dev", "test"] = "train"
    """Corpus split to decode."""
    number: int = 8
    """Maximum number of hypotheses per recording."""
    beam: int = 16
    """Beam width."""


def main(words: list[str]) -> int:
    """Runs ``gossamer alternatives``: appends each model's n-best lists of a corpus to a file.

    `words` are the command-line arguments. Returns the exit status.
    """
    arguments = parse(Arguments, words, "alternatives", DESCRIPTION, common=_COMMON)
    arguments.check()
    if not arguments.models:
        raise ValueError(
            "no recognizer given; name one or more, as in `gossamer alternatives RUN`."
        )
    if not 1 <= arguments.number <= arguments.beam:
        raise ValueError(
            f"`--number` must be between 1 and `--beam`, got {arguments.number} with a beam of "
            f"{arguments.beam}."
        )
    from ..core.files import locks, whole_file

    whole_file.check_folder(arguments.output)
    with locks.sole_writer_of_file(arguments.output):
        total = _decode(arguments)
    show(f"{arguments.output}: {total} lists added.", file=sys.stderr)
    return 0


def _decode(arguments: Arguments) -> int:
    """Appends the lists of all models to the output; returns how many were added."""
    from rich.console import Console
    from rich.progress import Progress, TextColumn

    from ..speech.jobs import alternatives
    from ..speech.recognizers import families

    # All models are opened first, so that a wrong name fails before any long decoding.
    opened = {}
    for name in arguments.models:
        open_model = _open_pretrained if families.find(name).pretrained else _open_transducer
        opened[name] = open_model(name, arguments)
    total = 0
    description_column = TextColumn(
        "{task.description}", markup=False
    )  # as they are, also with brackets
    columns = (description_column, *Progress.get_default_columns()[1:])
    with Progress(*columns, console=Console(stderr=True)) as progress:
        for name, (read, corpus) in opened.items():
            utterances = getattr(corpus, arguments.split)
            task = progress.add_task(one_line(name), total=len(utterances))
            advance = functools.partial(progress.advance, task)
            total += alternatives.decode_with(arguments.output, name, read, utterances, advance)
    return total


def _open_transducer(name: str, arguments: Arguments) -> tuple[Callable[..., Any], "Corpus"]:
    """Returns a decoder of n-best lists, and the corpus as a new run splits it."""
    from ..core.files.table_rules import CURRENT_RULES
    from ..speech.jobs import evaluation, transducer
    from ..speech.recognizers import families
    from ..speech.training import training_data

    model = transducer.find_recognizer(name)
    data = dataclasses.replace(
        model.config.data,
        corpus=arguments.corpus,
        letters=None,
        split_by="speakers",
        table_rules=CURRENT_RULES,
        whole_recordings=True,
    )
    options = {x.name: getattr(arguments, x.name) for x in dataclasses.fields(SearchOptions)}
    engine = families.open_model(name, "auto", options)
    read = functools.partial(evaluation.transcribe, engine, vad=False, nbest=arguments.number)
    corpus = training_data.load_corpus(dataclasses.replace(model.config, data=data))
    moments_of = corpus.train.moments_of  # which knows the sides of all splits
    return lambda part: read(part, moments_of(part)), corpus


def _open_pretrained(name: str, arguments: Arguments) -> tuple[Callable[..., Any], "Corpus"]:
    """Returns a decoder of n-best lists for Whisper or Parakeet, and the corpus as written."""
    from ..speech.config.fine_tuning import FineTuningData
    from ..speech.jobs.fine_tuning import fine_tuning_report
    from ..speech.pipeline.pipeline import Pipeline
    from ..speech.recognizers import families
    from ..speech.training import written_corpus

    if arguments.weighted_paths:
        raise ValueError(f"{name} is pretrained, and takes no language models.")
    tokens = fine_tuning_report.open_tokens(name)
    corpus = written_corpus.load(FineTuningData(arguments.corpus), tokens).corpus
    engine = families.open_model(name, "auto", {"beam": arguments.beam})
    pipeline = Pipeline(engine, nbest=arguments.number)

    def read(utterances: list[Any]) -> list[Any]:
        results = pipeline.read_whole(utterance.waveform for utterance in utterances)
        return [result.transcripts for result in results]

    return read, corpus
