"""Writes the archives of a release: a small file or folder of each stored format.

Run it in an empty folder, in an environment that has the release, with this checkout on the path:

    PYTHONPATH=CHECKOUT python -m tests.released.write_archive

The tests take their command lines from here, and call the same `measure_*` functions with today's
code. So these use only what the release offers in public.
"""

import contextlib
import dataclasses
import io
import json
import lzma
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import safetensors.numpy

import gossamer
from gossamer.cli.main import main
from gossamer.core.files import own_files, whole_file
from gossamer.language.classification import classifier
from gossamer.language.hub import bert
from gossamer.language.texts import data
from gossamer.speech.config.hybrid import AcousticModelConfig
from gossamer.speech.decoding import hybrid
from gossamer.speech.hub import whisper, whisper_files
from gossamer.speech.jobs import language_model
from gossamer.speech.networks import acoustic
from gossamer.speech.pipeline.engine import Piece, Result
from gossamer.speech.pipeline.journal import BatchJournal
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.transcript import Word, of_words

from .. import onnx_models
from ..language.hub import checkpoints
from ..speech.recognizers.parakeet import miniatures as parakeet_miniatures
from ..speech.recognizers.whisper import miniatures
from . import (
    awkward_inputs,
    compression_test,
    packed_modules,
    quantized_network_test,
    quantized_programs,
    stored_loops,
    user_programs,
)

RELEASE = gossamer.__version__.removesuffix(".dev0")
PROJECT = "/home/me/project"  # stands for the working folder where a format has absolute paths
_RECORDINGS = (
    "--data recordings.tsv --data.buckets 1.0 4 --data.speed 1 1 "
    "--data.join-probability 0 --data.spliced 0"
)
_TRANSDUCER = (
    "--model.encoder-layers 1 --model.encoder-size 1 --model.no-bidirectional "
    "--model.predictor-size 4 --model.joiner-size 4 --model.embedding-size 2 --learners 1"
)
_TWO_STEPS = "--optimizer.steps 2 --log-every 1"
COMMANDS = {
    "speech": (
        f"train transducer single {_RECORDINGS} {_TRANSDUCER} --model.reduce-after {_TWO_STEPS}"
    ),
    "sides": (
        f"train transducer single {_RECORDINGS} {_TRANSDUCER} --model.reduce-after {_TWO_STEPS} "
        "--data.normalization side --readers 1"
    ),
    "trunk": (
        f"train transducer english {_RECORDINGS} {_TRANSDUCER} --optimizer.ctc-steps 0 {_TWO_STEPS}"
    ),
    "hybrid": (
        f"train hybrid {_RECORDINGS} --lexicon graphemic --rounds 1 --pdfs 12 --model.layers 1 "
        f"--model.size 1 --model.bottleneck 2 {_TWO_STEPS}"
    ),
    "language-model": (
        "train language-model --data sentences.txt --model.size 4 --model.embedding-size 2 "
        f"--batch-size 4 {_TWO_STEPS}"
    ),
    "vision": (
        "train vision --model mobilenet --width 0.01 --data.batch-size 8 --learners 1 "
        f"--engine vmap --statistics-images 8 {_TWO_STEPS}"
    ),
    "photos": (
        "train vision --data photos --model resnet6 --width 0.125 --data.batch-size 8 --learners 1 "
        f"--engine vmap --statistics-images 8 {_TWO_STEPS}"
    ),
    "album": (
        "train vision --data album --model resnet6 --width 0.125 --data.batch-size 8 --learners 1 "
        f"--engine vmap --statistics-images 8 {_TWO_STEPS}"
    ),
    "phrases": (
        "train classifier --data phrases --model.size 4 --model.heads 1 --model.hidden 4 "
        "--model.layers 1 --max-length 12 --optimizer.steps 2 --variants 1 "
        "--variant-spacing 1 --log-every 1"
    ),
    "bert": "train classifier --data texts.tsv --model encoder --optimizer.steps 2 --log-every 1",
    "numbers": (
        "train translation --data numbers.tsv --model tiny --data.vocabulary 60 "
        "--data.max-length 16 --data.batch-tokens 64 --data.buckets 1 --learners 1 --beam 2 "
        f"{_TWO_STEPS}"
    ),
    "transition": "transition square.mcin --ising --sites 16 --measurements 40 --replicas 2",
    "whisper": (
        "train whisper --model miniature --data spoken.tsv --data.language de --rank 4 "
        "--data.windows 6 --data.batch-seconds 12 --optimizer.steps 150 --interpolation 1 "
        "--optimizer.peak-learning-rate 1e-2 --validate-every 0 --log-every 1"
    ),
    "parakeet": (
        "train parakeet --model small-parakeet --data spoken.tsv --data.windows 2.5 "
        "--data.batch-seconds 5 --blocks 1 --rank 4 --optimizer.steps 200 --interpolation 1 "
        "--optimizer.peak-learning-rate 1e-2 --validate-every 0 --log-every 100"
    ),
    "tokens": (
        "train language-model --data sentences.txt --labels-of small-parakeet --model.size 4 "
        f"--model.embedding-size 2 --batch-size 4 {_TWO_STEPS}"
    ),
}
"""What writes each run, by the name of its folder in `runs`."""
RECOGNIZERS = {
    "runs/speech": "--beam 2",
    "runs/trunk": "--beam 2",
    "runs/hybrid": "",
    "exported/hybrid": "",
    "exported/whisper": "",
    "exported/speech": "--beam 2 --runtime onnx",
}
"""The options of `gossamer transcribe` for each model."""
WHISPER_TEXTS = {"recordings/8.flac": "Acht.", "recordings/f.flac": "Öl?"}
PARAKEET_TEXTS = {"recordings/8.flac": "Eight.", "recordings/f.flac": "F?"}
TEXTS = ["The soup was awful.", "The view was superb, and the car was red."]


def train(run: str, folder: str | None = None) -> None:
    """Runs one of `COMMANDS` to its end, by default in the folder of its name."""
    assert main([*COMMANDS[run].split(), "--run", folder or f"runs/{run}"]) == 0


def measure_recognizer(model: str) -> list[dict[str, Any]]:
    """The two best transcripts of two recordings, with their times and scores."""
    options = f"--times --nbest 2 {RECOGNIZERS[model]} --model {model}".split()
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert main(["transcribe", *options, "recordings/8.flac", "recordings/at.flac"]) == 0
    return [json.loads(line) for line in printed.getvalue().splitlines()]


def measure_sides() -> list[dict[str, Any]]:
    """The n-best lists of the transducer that normalizes by sides, from the stored moments."""
    words = "alternatives runs/sides --data recordings.tsv --beam 2 --number 2 --output"
    assert main([*words.split(), "sides.jsonl"]) == 0
    return [json.loads(line) for line in Path("sides.jsonl").read_bytes().splitlines()]


def measure_classifier() -> np.ndarray:
    """What the small classifier predicts for `TEXTS`, ``[texts, classes]``."""
    return np.asarray(classifier.predict(classifier.load("runs/phrases"), TEXTS))


def measure_bert() -> np.ndarray:
    """The logits of the fine-tuned encoder for `TEXTS`, ``[texts, classes]``."""
    return np.asarray(bert.logits(bert.load("runs/bert"), TEXTS))


def measure_influence() -> np.ndarray:
    """The influence of each training text on `TEXTS`, by the index in the folder `index`."""
    explainer = gossamer.language.Explainer("runs/bert", folder="index", sketch_size=2)
    return np.asarray(explainer.influence(TEXTS, [0, 1]))


def measure_whisper() -> np.ndarray:
    """The logits of the fine-tuned Whisper's merged weights after a prefix, ``[tokens]``."""
    params = whisper_files.open_checkpoint("runs/whisper").load_params()
    features, prefix = np.ones((1, 100, 80), np.float32), np.array([[257, 259, 261, 263]])
    return np.asarray(jax.jit(whisper.apply)(params, features, prefix))[0, -1]


def transcribe_by_whisper() -> dict[str, Any]:
    """What the fine-tuned Whisper gives in four bits for the recording that it knows best."""
    result = gossamer.speech.load("runs/whisper", vad=False).transcribe("recordings/f.flac")
    confidence = result.words[0].confidence
    return {"text": result.text, "language": result.language, "confidence": confidence}


def transcribe_by_parakeet(**options: Any) -> list[str]:
    """What the fine-tuned Parakeet gives in four bits for the recordings that it knows."""
    recognizer = gossamer.speech.load("runs/parakeet", vad=False, **options)
    return [recognizer.transcribe(path).text for path in PARAKEET_TEXTS]


def measure_tokens_model() -> float:
    """The perplexity of the language model of Parakeet's tokens on some made-up text."""
    model = language_model.load(Path("runs/tokens"))
    labels = [np.arange(5, 100, 7, dtype=np.int32)]
    return float(language_model.measure_perplexity(model, labels).label)


def measure_standalone() -> np.ndarray:
    """The embeddings of the file that runs by itself, ``[texts, size]``."""
    texts = onnx_models.draw_texts(2, lengths=(5,))
    return np.asarray(gossamer.load_pretrained("encoder.safetensors")(texts))


def interrupt_transcription(word: str) -> tuple[bool, str]:
    """Decodes a piece as `word` unless a journal has it; whether it resumed, and the text."""
    words = [Word(word, 0.25, 0.5, 1.0)]
    Path("transcripts").mkdir(exist_ok=True)
    with (
        contextlib.suppress(KeyboardInterrupt),
        BatchJournal(Path("transcripts"), "a", "b") as journal,
    ):
        is_resumed, pieces = journal.is_resumed, [Piece(np.ones(8, np.float32))]
        (result,) = journal.transcribe(
            lambda *_: [Result([of_words(words, -1.0)], words)], pieces, 1
        )
        outcome = is_resumed, result.transcripts[0].text
        raise KeyboardInterrupt  # which leaves the journal
    return outcome


def _interrupt(run: str, cue: str) -> None:
    """Leaves `runs/RUN-stopped` as SIGTERM does, which is sent when the command prints `cue`."""
    words = ["gossamer", *COMMANDS[run].split(), "--run", f"runs/{run}-stopped"]
    # With its programs from a cache, the run would end before the signal comes.
    uncached = os.environ | {"JAX_ENABLE_COMPILATION_CACHE": "false"}
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True, env=uncached) as process:
        assert process.stderr is not None
        for line in process.stderr:
            if cue in line:
                time.sleep(0.5)  # a release prints its cue before it heeds signals
                process.terminate()
                break
        process.communicate()
    assert process.returncode == 128 + signal.SIGTERM


def _write_inputs() -> None:
    """Recordings, lists and texts: those of the archive of 0.2.0, and some for newer commands."""
    inputs = ("recordings", "numbers.tsv", "sentences.txt")
    with tarfile.open(Path(__file__).with_name("0.2.0.tar.xz")) as archive:
        members = [member for member in archive if member.name.startswith(inputs)]
        archive.extractall(members=members, filter="data")

    rows = [f"{phrase.text}\t{phrase.label}\n" for phrase in data.make_phrases(60)]
    Path("texts.tsv").write_text("sentence\tlabel\n" + "".join(rows), encoding="utf-8")
    checkpoints.write(Path("encoder"), "distilbert", layers=1)
    _repeat_rows(Path("encoder/model.safetensors"), "position_embeddings")

    neighbors = ("1,0", "-1,0", "0,1", "0,-1")
    blocks = {
        "Unit_Cell_Cart": ["3 0 0", "0 3 0", "0 0 20"],
        "Atoms_Frac": ["Cr 0 0 0 1.0"],
        "Jij_parameters": [f"f1=0,0,0:f2={cell},0:jij=0.004" for cell in neighbors],
    }
    text = "".join(
        "\n".join([f"Begin {name}", *lines, f"End {name}\n"]) for name, lines in blocks.items()
    )
    Path("square.mcin").write_text(text, encoding="utf-8")


def _repeat_rows(path: Path, name_part: str) -> None:
    """Makes tables with `name_part` in their names repeat seven rows, so that they pack well."""
    tensors = safetensors.numpy.load_file(path)
    for name, table in tensors.items():
        if name_part in name:
            tensors[name] = np.resize(table[:7], table.shape)
    safetensors.numpy.save_file(tensors, path, {"format": "pt"})


def _round_weights(path: Path) -> None:
    """Rounds all tensors of a file to multiples of 1/16, so that they pack well."""
    tensors = safetensors.numpy.load_file(path)
    with safetensors.safe_open(path, "numpy") as file:
        header = file.metadata()
    rounded = {name: np.round(x * 16) / 16 if x.ndim else x for name, x in tensors.items()}
    safetensors.numpy.save_file(rounded, path, header)


def _write_exports() -> None:
    """Exports the hybrid, the transducer, and a hybrid with Whisper's encoder."""
    assert main(["export", "runs/hybrid", "--output", "exported/hybrid"]) == 0

    # The front end of an export grows with the square of the sample rate.
    transducer = recognizer.load("runs/speech/recognizer.safetensors")
    slow_data = dataclasses.replace(transducer.config.data, sample_rate=2000)
    slow_config = dataclasses.replace(transducer.config, data=slow_data)
    recognizer.save("speech-2000.safetensors", transducer._replace(config=slow_config))
    assert main(["export", "speech-2000.safetensors", "--output", "exported/speech"]) == 0
    for package in "gossamer", "filelock":  # copied code, which today's does not read
        shutil.rmtree(f"exported/speech/{package}")

    # Whisper's encoder has 8 million weights; seven values over and over pack to little.
    config = AcousticModelConfig(encoder="whisper-tiny")
    large = hybrid.read_run("runs/hybrid")._replace(config=config)
    shapes = jax.eval_shape(large.model.init, jax.random.key(0), *acoustic.shapes(config))
    values = np.array([0.03, -0.05, 0.02, 0.07, -0.04, -0.01, -0.02], np.float32)
    params = jax.tree.map(lambda leaf: np.resize(values, leaf.shape), shapes["params"])
    shutil.copytree("exported/hybrid", "exported/whisper")
    hybrid.save("exported/whisper/hybrid.safetensors", large._replace(params={"params": params}))


def _remove_working_folder() -> None:
    """Takes the working folder out of the files that name it, so that they open anywhere."""
    prefix = f"{Path.cwd()}{os.sep}"
    replacements = dict.fromkeys(("commit_success.txt", "training_texts.json"), "")
    replacements |= dict.fromkeys(("config.json", "data_paths.json"), f"{PROJECT}/")
    for name, replacement in replacements.items():
        for path in Path().rglob(name):
            text = path.read_text(encoding="utf-8")
            path.write_text(text.replace(prefix, replacement), encoding="utf-8")


def _pack(name: str, paths: Sequence[str]) -> None:
    """Packs files and folders, without what no command reads again and without their owner.

    Times of modification stay, since those of recordings name their prepared data.
    """

    def select(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        path = Path(member.name)
        is_figure = path.suffix in (".png", ".svg") and path.parts[0] not in ("photos", "album")
        is_for_people = is_figure or path.suffix == ".html" or "tfevents" in path.name
        is_checkpoint = path.name in ("checkpoints", "best")
        if is_for_people or (is_checkpoint and "-stopped" not in member.name):
            return None
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    _remove_working_folder()
    preset: Any = 9 | lzma.PRESET_EXTREME
    with tarfile.open(f"{name}.tar.xz", "w:xz", preset=preset) as archive:
        for path in paths:
            archive.add(path, filter=select)


def _write_spoken(texts: dict[str, str]) -> None:
    """Writes a list with some recordings both for training and for validation."""
    rows = [f"{path}\t{texts[path]}\t{split}\n" for split in ("train", "dev") for path in texts]
    Path("spoken.tsv").write_text("audio\ttext\tsplit\n" + "".join(rows), encoding="utf-8")


def write_formats() -> None:
    """Writes the archive of all formats but those of models of the hub."""
    of_other_archives = "whisper", "parakeet", "tokens", "photos", "album"
    for run in (run for run in COMMANDS if run not in of_other_archives):
        train(run)
    _interrupt("language-model", "compiling")
    _write_exports()
    compression_test.write(RELEASE, ["scalecom"])
    quantized_network_test.write()
    Path("runs/quickstart").mkdir()
    weights = Path("runs/quickstart/dense.msgpack")
    with own_files.protect([weights], overwrite=False):
        whole_file.write_bytes(weights, b"weights")

    expected = {model: measure_recognizer(model) for model in RECOGNIZERS}
    expected["sides"] = measure_sides()
    expected["classifier"] = measure_classifier().tolist()
    expected["bert"] = measure_bert().tolist()
    expected["influence"] = measure_influence().tolist()
    Path("expected.json").write_text(json.dumps(expected), encoding="utf-8")

    inputs = ["recordings", "recordings.tsv", "numbers.tsv", "sentences.txt", "texts.tsv"]
    inputs.append("square.mcin")
    prepared = [str(path) for path in Path("cache").glob("recordings-*")]
    results = ["runs", "exported", "index", RELEASE, "network.safetensors", "outputs.npy"]
    _pack(RELEASE, [*inputs, *prepared, *results, "expected.json"])


def write_whisper() -> None:
    """Writes the archive of a run of Whisper, whose adapters train on two recordings."""
    miniatures.write(Path("miniature"), hidden=32, is_coarse=True)
    _write_spoken(WHISPER_TEXTS)
    train("whisper")
    _round_weights(Path("runs/whisper/model/model.safetensors"))
    expected = {"logits": measure_whisper().tolist(), "result": transcribe_by_whisper()}
    Path("expected.json").write_text(json.dumps(expected), encoding="utf-8")
    _pack(f"whisper-{RELEASE}", [*WHISPER_TEXTS, "spoken.tsv", "runs/whisper", "expected.json"])


def write_parakeet() -> None:
    """Writes the archive of Parakeet's files, of one that runs by itself, and of a journal."""
    parakeet_miniatures.write(Path("small-parakeet"))
    _write_spoken(PARAKEET_TEXTS)
    train("parakeet")
    train("tokens")
    _round_weights(Path("runs/parakeet/model/model.safetensors"))
    assert transcribe_by_parakeet() == [*PARAKEET_TEXTS.values()]

    folder = onnx_models.write_text_model(Path("text-model"))
    Path("samples.txt").write_text("\n".join(onnx_models.draw_texts(200, (12,))), encoding="utf-8")
    assert (
        main(f"quantize {folder} --samples samples.txt --output encoder.safetensors".split()) == 0
    )
    interrupt_transcription("then")

    expected = {"perplexity": measure_tokens_model(), "embeddings": measure_standalone().tolist()}
    Path("expected.json").write_text(json.dumps(expected), encoding="utf-8")
    results = ["runs/parakeet", "runs/tokens", "encoder.safetensors", "transcripts"]
    _pack(f"parakeet-{RELEASE}", [*PARAKEET_TEXTS, *results, "expected.json"])


def write_awkward() -> None:
    """Writes the archive of models with their outputs for awkward images, texts and sounds."""
    awkward_inputs.write_photos()
    train("photos")
    _interrupt("photos", "compiling")
    awkward_inputs.write_image_model()
    awkward_inputs.write_text_model()
    expected = {kind: awkward_inputs.measure_model(kind).tolist() for kind in ("images", "texts")}
    paths = ["photos", "runs/photos", "runs/photos-stopped"]
    paths += ["images.safetensors", "texts.safetensors"]

    awkward_inputs.write_sound_model()
    awkward_inputs.write_classifiers()
    expected["sounds"] = awkward_inputs.measure_model("sounds").tolist()
    for model in awkward_inputs.CLASSIFIERS:
        expected[model] = awkward_inputs.measure_classifier(model)
    os.environ["XDG_CONFIG_HOME"] = str(Path("settings").absolute())
    assert main(["transcribe", "--model", "prompts", "--set-default"]) == 0
    paths += ["sounds", "sounds.safetensors", *awkward_inputs.CLASSIFIERS[1:], "settings"]

    awkward_inputs.write_album()
    train("album")
    paths += ["album", "runs/album"]

    Path("expected.json").write_text(json.dumps(expected), encoding="utf-8")
    _pack(f"awkward-{RELEASE}", [*paths, "expected.json"])


def _run_programs(names: list[str]) -> list[str]:
    """Runs users' programs in a process of four devices; returns their folders."""
    code = f"from {user_programs.__name__} import write; write({names})"
    devices = os.environ | {"JAX_NUM_CPU_DEVICES": "4"}
    subprocess.run([sys.executable, "-c", code], env=devices, check=True)
    return [f"programs/{name}" for name in names]


def write_programs() -> None:
    """Writes the archives of the checkpoints of users' programs."""
    across_nodes = user_programs.ACROSS_NODES + user_programs.ACROSS_NODES_SINCE_0_6
    older = _run_programs(user_programs.QUANTIZED + across_nodes)
    newer = _run_programs(user_programs.SINCE_0_7)
    jax.config.update("jax_traceback_in_locations_limit", 0)  # An export would name our files.
    packed_modules.write()
    _pack(f"programs-{RELEASE}", [*older, "packed"])
    _pack(f"optimizers-{RELEASE}", newer)


def write_diloco() -> None:
    """Writes the archive of `diloco`, compact states, and the formats of inference servers."""
    _pack(f"diloco-{RELEASE}", _run_programs(user_programs.SINCE_0_8))


def write_loops() -> None:
    """Writes the archive of the folders of `Checkpointer`, and of `fit` after a loader failed."""
    stored_loops.write()
    _pack(f"loops-{RELEASE}", ["loops"])


def write_quantized() -> None:
    """Writes the archive of the checkpoints of models that releases may round differently."""
    quantized_programs.write()
    _pack(f"quantized-{RELEASE}", ["quantized"])


def write_cache() -> None:
    """Writes the archive of the cache that all this has filled, with only the head of each file."""
    words = "transcribe --model runs/hybrid --graph.arpa runs/hybrid/words.arpa recordings/8.flac"
    assert main(words.split()) == 0
    gossamer.language.Explainer("runs/bert", sketch_size=2).influence(TEXTS, [0, 1])
    for path in Path("cache").rglob("*"):
        if path.suffix == ".safetensors":  # it has to stay a file of that format
            with safetensors.safe_open(path, "numpy") as file:
                header = {"format": file.metadata()["format"]}
            safetensors.numpy.save_file({}, path, header)
        elif path.is_file() and path.name != "dataset_info.json":
            path.write_bytes(path.read_bytes()[:128])
    _pack(f"cache-{RELEASE}", ["cache"])


if __name__ == "__main__":
    if any(Path(__file__).parent.glob(f"*{RELEASE}.tar.xz")):
        sys.exit(f"release {RELEASE} has its archives, which are never made anew.")
    os.environ["GOSSAMER_CACHE"] = "cache"
    _write_inputs()
    write_formats()
    write_whisper()
    write_parakeet()
    write_awkward()
    write_programs()
    write_diloco()
    write_loops()
    write_quantized()
    write_cache()
