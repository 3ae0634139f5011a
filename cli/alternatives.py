"""``gossamer alternatives MODEL ... --output FILE``: decode n-best lists of a corpus."""

import dataclasses
import sys
from pathlib import Path
from typing import Annotated, Literal

import tyro

from ..core._guards.texts import one_line, show
from .search import SearchOptions

DESCRIPTION = """Decode n-best lists of a corpus, by one or more recognizers, for n-best label
smoothing. The same command resumes an interrupted one.

examples:
  gossamer alternatives runs/demo --output nbest.jsonl
  gossamer alternatives runs/a runs/b --corpus my/manifest.tsv --number 5 --output nbest.jsonl
  gossamer train speech small --label-noise.nbest 0.1 --label-noise.alternatives nbest.jsonl"""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments(SearchOptions):
    """Recognizers, corpus and output."""

    models: Annotated[tuple[str, ...], tyro.conf.Positional]
    """Transducers: run folders, packed files or bundled models."""
    output: Path
    """JSON Lines file to write; recordings that it already has are skipped."""
    corpus: str = "prompts"
    """`prompts` or the path of a manifest."""
    split: Literal["train", "dev", "test"] = "train"
    """Split of the corpus."""
    number: int = 8
    """Maximum number of hypotheses per recording."""
    beam: int = 16
    """Beam width."""


def main(words: list[str]) -> int:
    """Runs the command; see the module."""
    arguments = tyro.cli(
        Arguments, prog="gossamer alternatives", description=DESCRIPTION, args=words
    )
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
    from rich.console import Console
    from rich.progress import Progress, TextColumn

    from ..core.files import whole_file
    from ..speech.jobs import alternatives, transducer
    from ..speech.training import training_data

    whole_file.check_folder(arguments.output)
    found = {
        name: arguments.join_partners(transducer.find_recognizer(name)) for name in arguments.models
    }
    total = 0
    names = TextColumn("{task.description}", markup=False)  # as they are, also with brackets
    columns = (names, *Progress.get_default_columns()[1:])
    with Progress(*columns, console=Console(stderr=True)) as progress:
        for name, model in found.items():
            options = dataclasses.replace(
                model.config.data, corpus=arguments.corpus, letters=None, split_by="speakers"
            )  # as a new run splits it
            config = dataclasses.replace(model.config, data=options)
            utterances = getattr(training_data.load_corpus(config), arguments.split)
            task = progress.add_task(one_line(name), total=len(utterances))
            total += alternatives.decode(
                arguments.output,
                name,
                model,
                utterances,
                beam=arguments.beam,
                number=arguments.number,
                language_models=arguments.load_models(model.vocabulary),
                advance=lambda count, task=task: progress.advance(task, count),
            )
    show(f"{arguments.output}: {total} lists added.", file=sys.stderr)
    return 0
