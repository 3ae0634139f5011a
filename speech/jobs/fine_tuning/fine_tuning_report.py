"""Word errors of a finished run of fine-tuning, beside those of the model that it started from."""

import dataclasses
import json
import math
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal

import cattrs

from ....core.files import whole_file
from ....core.files.table_rules import CURRENT_RULES
from ....core.guards.texts import show
from ....core.models.model_files import WEIGHTS, open_model
from ....core.runs import data_digest, metrics, run_folder
from ...config import fine_tuning_folder, stored_paths
from ...config.stored_config import upgrade_config
from ...corpora.corpus import Utterance, Utterances
from ...pipeline.engine import Result
from ...pipeline.pipeline import Pipeline
from ...recognizers import families
from ...scoring import word_error
from ...scoring.whisper_normalizer import normalize
from ...training import held_out, written_corpus
from ...training.training_data import is_same_list
from ...transcript import Transcript
from .. import evaluation, run_report
from ..reports import summary
from . import fine_tuning

_LOSS = "The loss is the cross-entropy of a token of the text in nats: 0 if every token is certain."


def transcribe(
    model: str | Path,
    utterances: Iterable[Utterance],
    bits: Literal[4, 8, 32] = 4,
    language: str | None = None,
) -> list[Result]:
    """Transcribes recordings as `gossamer evaluate` does; only Whisper is told the language."""
    family = families.find(model)
    options = {"bits": bits} | ({"language": language} if "language" in family.options else {})
    engine = family.open(model, "auto", options)
    return Pipeline(engine).read_whole(utterance.waveform for utterance in utterances)


def open_tokens(model: str | Path) -> written_corpus.TextTokenizer:
    """Opens the vocabulary of Parakeet or Whisper."""
    return families.find_pretrained(model).open_tokens(model)


def is_own_corpus(folder: Path, corpus: str | None) -> bool:
    """Tells whether `--data` is absent, or names the manifest that the run was trained on."""
    return corpus is None or is_same_list(_read_config(folder).data.corpus, corpus)


def read_held_out(
    folder: Path, corpus: str | None = None, split: str | None = None
) -> tuple[written_corpus.Written, str, list[str]]:
    """Reads a run's corpus or another, the split to score, and the languages of that split.

    By default the split is test, or dev if there are no test rows.
    """
    data = _read_config(folder).data
    if not is_own_corpus(folder, corpus):
        data = dataclasses.replace(data, table_rules=CURRENT_RULES, whole_recordings=True)
    data, tokens = dataclasses.replace(data, corpus=corpus or data.corpus), open_tokens(folder)
    written = written_corpus.load(data, tokens, trains=False)
    digests = _digest_splits(folder, written)
    if corpus is None:
        data_digest.tell(folder, {**data_digest.read(folder), **digests})
    if (divided := held_out.divide(written.corpus, held_out.read_record(folder))) is not None:
        written = written_corpus.with_rows(divided, divided.rows, written.languages)
    elif is_own_corpus(folder, corpus):
        held_out.check_same_splits(folder, written.corpus, digests)
    split = split or ("test" if len(written.corpus.test) else "dev")
    named = (written.languages[row.name] for row in written.rows[split])
    return written, split, [language or tokens.language or "" for language in named]


def score(folder: Path, command: str, corpus: str | None = None) -> None:
    """Scores the run's test split, or else its dev split; prints it and writes `report.html`.

    The model that the run started from is scored too, for comparison. `command` is shown in the
    report, and the report's facts are added to `result.json`. `corpus` names a list to score in
    place of the run's own.
    """
    config, (model, packed) = _read_config(folder), fine_tuning_folder.find_results(folder)
    written, split, languages = read_held_out(folder, corpus)
    if not len(utterances := getattr(written.corpus, split)):
        show(f"{corpus or config.data.corpus} has no held-out rows, so nothing is scored.")
        return
    texts = tuple(map(normalize, utterances.texts, languages))
    # A run that trained on a 4-bit base is scored in 4 bits.
    utterances, bits = dataclasses.replace(utterances, texts=texts), 4 if packed else 32
    rounds_activations = getattr(config, "quantize", None)
    before = _evaluate(config.start_from, utterances, languages, 32 if rounds_activations else bits)
    after = _evaluate(folder, utterances, languages, bits)
    files = packed or [model / WEIGHTS]
    result = json.loads((folder / "result.json").read_bytes())
    run = run_report.describe(config, folder, written.corpus, after)._replace(
        corpus=f"{written.corpus.name}, split {split}, with Whisper's normalizer",
        num_parameters=sum(x.size for x in open_model(model).read_tensors(mapped=True).values()),
        num_bytes=sum(path.stat().st_size for path in files),
        num_steps=result["steps"],
        training_seconds=result["training_seconds"],
        command=command,
        errors_before=before.errors,
    )
    prompts, remarks = run_report.compare(utterances, before, after, _LOSS)
    result |= dict(summary.list_facts(run, remarks.change))
    whole_file.write_text(folder / "result.json", json.dumps(result, indent=2) + "\n")
    run_report.show(folder, run, prompts, metrics.read_log(folder), remarks)


def _digest_splits(folder: Path, written: written_corpus.Written) -> data_digest.Digests:
    """Digests the splits of a corpus as the run in `folder` did when it began."""
    config = dataclasses.replace(_read_config(folder), run=folder)
    digests = fine_tuning.digest_data(config, written, {})
    return {name: digests[name] for name in digests if name.endswith("recordings")}


def _read_config(folder: Path) -> Any:
    """Reads a run's configuration, with paths that are valid in the working folder."""
    run_class = families.find_pretrained(folder).run_class()
    config: Any = cattrs.structure(upgrade_config(run_folder.read_config(folder)), run_class)
    return dataclasses.replace(
        config,
        data=stored_paths.find_corpus(config.data, folder),
        start_from=stored_paths.find(config.start_from, folder, is_model=True),
    )


def _evaluate(
    model: str | Path, utterances: Utterances, languages: list[str], bits: Literal[4, 32]
) -> evaluation.Evaluation:
    """Transcribes utterances with a model of `bits` bits, and counts its word errors.

    Whisper is told each utterance's language ("" if unknown), so that detecting it better is no
    gain. Hypotheses are normalized here; the references must be so already. The real-time factor is
    not measured, and is NaN.
    """
    by_index: dict[int, Transcript] = {}
    for language in sorted(set(languages)):
        indices = [index for index, spoken in enumerate(languages) if spoken == language]
        group = (utterances[index] for index in indices)
        results = transcribe(model, group, bits=bits, language=language or None)
        for index, result in zip(indices, results, strict=True):
            best = result.transcripts[0]
            by_index[index] = best._replace(text=normalize(best.text, language))
    transcripts = [by_index[index] for index in range(len(languages))]
    errors = word_error.word_error_rate(utterances.texts, [best.text for best in transcripts])
    return evaluation.Evaluation(errors, transcripts, math.nan)
