"""Export of a hybrid recognizer to a minimal folder for transcription."""

import dataclasses
import json
import math
import os
import shutil
from pathlib import Path
from typing import Any

import numpy as np

from ....core.files import whole_folder
from ....core.quantization.files import packed_file
from ....core.quantization.files.policy_description import name_policy
from ....core.quantization.files.policy_names import CUSTOM
from ....core.runs import run_folder
from ...config import private_paths, stored_paths
from ...config.hybrid import HybridRun
from ...config.hybrid_folder import ENGLISH, GRAPH, LEXICON, PACKED, PRETRAINED
from ...config.run import DataConfig, PolicyName, SpeechConfig
from ...corpora.corpus import Utterances
from ...decoding import hybrid, word_search
from ...decoding.word_decoder import WordDecoder
from ...graphs import decoding_graph, lexicon
from ...graphs.decoding_graph import DecodingGraph
from ...graphs.lexicon import Lexicon
from ...networks.policies import with_policy
from ...networks.rounding import round_network
from ...networks.whisper import WhisperModel
from ...runtime import packed_hybrid
from ...runtime.numpy_whisper import read_features
from ...runtime.packed_hybrid import ATTENTION_SECONDS, CONTEXT_SECONDS, FRAME_SECONDS
from ...training import training_data

FRAMES = 32_000  # calibration frames for GPTQ, padding included


def export(
    folder: str | os.PathLike[str],
    path: str | os.PathLike[str],
    *,
    language_model: str | Path | None = None,
    acoustic_scale: float | None = None,
    quantize: PolicyName | None = None,
    overwrite: bool = False,
) -> dict[str, int]:
    """Writes the network of a finished run, its words and their pronunciations.

    Args:
        folder: of the run, or of another export.
        path: folder to write.
        language_model: ARPA file of the target domain; None uses that of the run.
        acoustic_scale: default weight of the acoustic log-likelihoods; None keeps the current one.
        quantize: policy for a float Whisper encoder, calibrated on the run's training recordings,
            see `networks.rounding`.
        overwrite: replace an existing export, once the new one is complete.

    Returns:
        Bytes of each file.

    Raises:
        ValueError: if the folder exists, or the language model cannot be read or has words without
            a pronunciation, or the network cannot be quantized.
    """
    folder, path = Path(folder), Path(path)
    _check_target(path, overwrite=overwrite)
    model = packed_hybrid.read(folder / PACKED)
    search = word_search.open_run(folder, language_model=language_model, model=model)
    scale = search.acoustic_scale if acoustic_scale is None else acoustic_scale
    graph = dataclasses.replace(search.graph, acoustic_scale=scale)
    known = lexicon.read(folder / LEXICON, language=None)
    rounded = None if quantize is None else _round(folder, quantize)
    data = private_paths.hide_data(stored_paths.find_corpus(model.data, folder))
    config = private_paths.hide_hybrid_run(json.loads((folder / "config.json").read_bytes()), data)
    with whole_folder.draft(path) as part:
        if rounded is None:
            _copy_model(folder / PACKED, part / PACKED, data)
        else:
            hybrid.save(part / PACKED, rounded._replace(data=data))
        _write_words(part, config, graph, known)
    return {file.name: file.stat().st_size for file in sorted(path.iterdir())}


def save(path: str | os.PathLike[str], trained: hybrid.Hybrid, decoder: WordDecoder) -> None:
    """Writes a script's hybrid as an export, which replaces an earlier export at `path`.

    Raises:
        ValueError: if `path` exists and holds anything else.
    """
    _check_target(Path(path), overwrite=True)
    name: Any = name_policy(trained.model)
    run = HybridRun(
        trained.data,
        trained.config,
        lexicon=decoder.alignment.lexicon_name,
        pdfs=trained.tying.num_pdfs,
        quantize=None if name == CUSTOM else name,  # The model's file describes an edited policy.
    )
    config = private_paths.hide_hybrid_run(run_folder.as_json(run), trained.data)
    with whole_folder.draft(path) as part:
        hybrid.save(part / PACKED, trained)
        _write_words(part, config, decoder.graph, decoder.alignment.lexicon)


def _check_target(path: Path, *, overwrite: bool) -> None:
    """Refuses an existing `path`, unless it holds only an export and `overwrite` is set."""
    is_export = (path / PACKED).exists() and not (path / "seed").exists()  # else it is a run
    names = ("config.json", PACKED, LEXICON, GRAPH) if is_export else ()
    whole_folder.check_export(path, names, overwrite=overwrite)


def _write_words(
    folder: Path, config: dict[str, Any], graph: DecodingGraph, known: Lexicon
) -> None:
    """Writes the graph, all pronunciations, and the configuration that names their lexicon."""
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")
    spoken = Lexicon({**graph.lexicon.pronunciations, **known.pronunciations})
    lexicon.write(folder / LEXICON, spoken)
    decoding_graph.write(folder / GRAPH, graph, small=True)


def _copy_model(source: Path, target: Path, public: DataConfig) -> None:
    """Copies a packed hybrid, with the corpus and the record of `public` if its own tell more."""
    formats = packed_hybrid.FORMAT, packed_hybrid.WHISPER_FORMAT
    header, tensors = packed_file.read_tensors(source, formats, "hybrid", packed_hybrid.REMEDY)
    data = json.loads(header["data"])
    hides_path = data["corpus"] == public.corpus or private_paths.is_hidden(data["corpus"])
    hides_speakers = data.get("learned", "") == public.learned
    is_bundled = source.parent in (ENGLISH, PRETRAINED)
    if (hides_path and hides_speakers) or is_bundled:
        shutil.copyfile(source, target)  # transducers know their frozen encoder by these bytes
    else:
        data |= {"corpus": public.corpus, "learned": public.learned}
        target.write_bytes(packed_file.serialize(tensors, header | {"data": json.dumps(data)}))


def _round(folder: Path, policy: PolicyName) -> hybrid.Hybrid:
    """Loads the float hybrid of a run, and quantizes its Whisper encoder by the named policy.

    The rounding (GPTQ) is calibrated on the run's training recordings. Raises `ValueError` if the
    model is quantized already, or is an LSTM.
    """
    model = hybrid.read_run(folder)
    if model.quantize is not None:
        raise ValueError(f"{folder} is quantized already; leave out `--quantize`.")
    if not isinstance(network := model.model, WhisperModel):
        raise ValueError(
            f"{folder} has an LSTM, which is quantized in training: gossamer train hybrid --model "
            f"{folder} --quantize {policy}."
        )
    data = stored_paths.find_corpus(model.data, folder)
    corpus = training_data.load_corpus(SpeechConfig(data=data))
    rules = with_policy(network, policy).policy
    assert rules is not None
    variables = round_network(network, model.params["params"], rules, *_draw_rows(corpus.train))
    return model._replace(params=variables, quantize=policy)


def _draw_rows(utterances: Utterances) -> tuple[np.ndarray, np.ndarray]:
    """Features ``[rows, frames, 160]`` of some recordings, and their paddings."""
    # Whole recordings: calibrating on their beginnings alone fails at later positions.
    seconds = min(2 * ATTENTION_SECONDS + CONTEXT_SECONDS, utterances.seconds.max())
    length = math.ceil(seconds / FRAME_SECONDS)
    number = min(FRAMES // length, len(utterances))
    shares = utterances.seconds / utterances.seconds.sum()
    order = np.random.default_rng(0).choice(len(utterances), number, replace=False, p=shares)
    chosen = (utterances[int(index)] for index in order)
    rows = [read_features(row.waveform, row.sample_rate)[:length] for row in chosen]
    features = np.stack([np.pad(row, [(0, length - len(row)), (0, 0)]) for row in rows])
    return features, np.array([np.arange(length) >= len(row) for row in rows], np.float32)
