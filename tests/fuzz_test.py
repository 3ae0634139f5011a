"""Readers of files from outside: a damaged file gives what it holds or one clear error.

Each reader gets valid files in which bytes, numbers and lines were changed, cut out, repeated or
replaced by what parsers fear.  It must return, or raise ValueError naming the file; a model that it
returns must run.  GOSSAMER_FUZZ=20000 gives each reader so many files instead of a few, and
GOSSAMER_FUZZ_SEED other ones.
"""

import functools
import gzip
import io
import json
import os
import random
import re
import shutil
import struct
import subprocess
import tarfile
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.core.runs import run_folder
from gossamer.language.classification import classifier
from gossamer.language.texts import data as texts
from gossamer.language.translation import parallel, translator
from gossamer.physics.excitons.files import measured_file
from gossamer.physics.spins import crystals
from gossamer.speech import audio
from gossamer.speech.audio.files import sphere
from gossamer.speech.corpora import alternatives, fisher, manifest_file, sclite
from gossamer.speech.graphs import arpa, decoding_graph, graph_decoding, lexicon
from gossamer.speech.jobs import language_model
from gossamer.speech.pipeline import transducer
from gossamer.speech.pipeline.engine import Piece
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.runtime import packed_hybrid, packed_transducer
from gossamer.speech.runtime.transcriber.transcriber import Search
from gossamer.speech.scoring import word_mapping
from gossamer.vision import classifier as image_classifier

from .physics.spins.crystals import files_test as couplings

NUMBER = int(os.environ.get("GOSSAMER_FUZZ", "40"))
SEED = int(os.environ.get("GOSSAMER_FUZZ_SEED", "0"))
SOUND = np.float32(0.1 * np.sin(np.arange(1200) / 3))

FEARED = [
    *(b"\xff\xff\xff\xff", b"\x00\x00\x00\x00", b"\xff\xff\xff\x7f", b"\xed\xa0\x80"),
    *(b"\xef\xbb\xbf", b"\x00", b"\t\t", b"\n\n", b"\r", b'"', b"\\ud800", b"../../a"),
    *(b"[" * 3000, b'{"a":' * 2000),
]
NUMBERS = [
    *(b"0", b"1", b"2", b"3", b"7", b"-1", b"0.5", b"1e999", b"1e300", b"nan", b"null", b"[]"),
    *(b"{}", b"true", b"2147483648", b"9" * 30, b"9" * 400, b"9" * 5000),
]


def edit(content, draw):
    """A file with one change."""
    at, length = draw.randint(0, len(content)), draw.randint(1, 64)
    numbers, lines = [*re.finditer(rb"\d+(\.\d+)?", content)], content.split(b"\n")
    match draw.randrange(9):
        case 0 if at < len(content):
            return content[:at] + bytes([content[at] ^ 1 << draw.randrange(8)]) + content[at + 1 :]
        case 1:
            return content[:at] + draw.choice(FEARED) + content[at + draw.choice([0, 4]) :]
        case 2:
            return content[:at] + content[at + length :]
        case 3:
            return content[:at]
        case 4:
            return content[: at + length] + content[at:]
        case 5:
            place = draw.randrange(len(lines))
            lines[place : place + 1] = draw.choice([[], [draw.choice(lines)]])
            return b"\n".join(lines)
        case _ if numbers:
            start, end = draw.choice(numbers).span()
            return content[:start] + draw.choice(NUMBERS) + content[end:]
    return content[:at] + draw.randbytes(4) + content[at + 4 :]


def edit_packed(content, draw):
    """A safetensors file with one change that leaves it one, as most changes would not."""
    (size,) = struct.unpack("<Q", content[:8])
    header, data = json.loads(content[8 : 8 + size]), bytearray(content[8 + size :])
    notes, tensors = header["__metadata__"], [x for x in header.values() if "shape" in x]
    match draw.randrange(6):
        case 0:
            data[draw.randrange(len(data))] ^= 1 << draw.randrange(8)
        case 1:
            tensor = draw.choice(tensors)
            tensor["shape"] = draw.choice([tensor["shape"][::-1], [*tensor["shape"], 1]])
        case 2:
            tensor = draw.choice(tensors)
            others = {"F32": "I32", "I32": "F32", "F16": "I16", "U8": "I8"}
            tensor["dtype"] = others.get(tensor["dtype"], tensor["dtype"])
        case _:
            name = draw.choice(sorted(notes))
            notes[name] = edit(notes[name].encode(), draw).decode(errors="replace")
    text = json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + data


def encode_audio(kind):
    file = io.BytesIO()
    soundfile.write(file, SOUND, 8000, format=kind)
    return file.getvalue()


def read_audio(path):
    audio.read(path, 16000, channel=0)
    next(audio.stream(path, 8000))


def read_list(path):
    manifest_file.read(path, language="en", split_seed=0)


def read_kaldi(path):
    files = {"wav.scp": "r a.wav\n", "text": "a one\nb two\n", "segments": "a r 0 1\nb r 1 2\n"}
    for name in files.keys() - {path.name}:
        path.with_name(name).write_text(files[name])
    read_list(path.parent)


def run_transducer(path):
    transducer.make_engine(packed_transducer.read(path), Search()).transcribe([Piece(SOUND)], 1)


def search_graph(path):
    graph = decoding_graph.read(path)
    if graph.num_pdfs < 100:  # else no acoustic model fits it
        graph_decoding.decode(graph, np.zeros((9, graph.num_pdfs), np.float32))


CUT = {
    **{"id": "a", "start": 0.5, "duration": 2, "channel": 1},
    "supervisions": [{"text": "one", "start": 0, "channel": 1}],
    "recording": {"sources": [{"type": "file", "channels": [0, 1], "source": "a.wav"}]},
}
TABLE = b'audio\ttext\tstart\tend\tsplit\na.wav\t"a b"\t.5\t1.25\ttrain\nb.wav\tthree\t\t\tdev\n'
GLM = b';; INPUT_DEPENDENT_APPLICATION = "ctm|hyp"\n[a] => [b] / [ ] __ [ ]\n'
SOUNDS = ("WAV", "FLAC", "OGG", "AIFF", "AU", "W64", "RF64", "CAF", "NIST", "MP3")
READERS = {  # the reader, and a content or the path of one among `samples`
    **{f"a.{kind.lower()}": (read_audio, encode_audio(kind)) for kind in SOUNDS},
    "a.m4a": (read_audio, "a.m4a"),
    "a.webm": (read_audio, "a.webm"),
    "a.sph": (sphere.read_header, b"NIST_1A\n   1024\nsample_rate -i 8000\nend_head\n"),
    "list.tsv": (read_list, TABLE),
    "list.tsv.gz": (read_list, gzip.compress(TABLE, mtime=0)),
    "list.csv": (read_list, b'audio;text;start;duration;channel\r\na.wav;"one; 2";0,5;1,25;1\r\n'),
    "list.jsonl": (read_list, b'{"audio": "a.wav", "text": "one", "offset": 1.5, "duration": 2}\n'),
    "cuts.jsonl": (read_list, json.dumps(CUT).encode()),
    "metadata.csv": (read_list, b"a|1 st.|first\nb|two|two\n"),
    "segments": (read_kaldi, b"a r 0.5 1.5 1\nb r 2 -1\n"),
    "wav.scp": (read_kaldi, b"r waves/a.wav\n"),
    "words.arpa": (arpa.read_arpa, "runs/hybrid/words.arpa"),
    "words.arpa.gz": (arpa.read_arpa, "words.arpa.gz"),
    "words.dict": (lexicon.read, b"one 1.0 W AH1 N\none(2) 0.5 HH W AH N\n# no\ntwo 1 T UW\n"),
    "a.stm": (sclite.read_stm, b";; head\nsw1 A one 0.5 1.5 <O> one two\nsw1 B two 1 2 three\n"),
    "a.glm": (lambda path: word_mapping.read(path, "hypothesis"), GLM),
    "fe_03_00001.txt": (lambda path: list(fisher.read_file(path)), b"# head\n\n1.5 2.5 A: one\n"),
    "texts.tsv": (texts.read_table, b"label\ttext\tsplit\n1\ta\ttrain\n0\tb\ttrain\n0\tc\ttest\n"),
    "pairs.tsv": (parallel.read_table, b"source\ttarget\tsplit\none\teins\ttrain\n"),
    "nbest.jsonl": (alternatives.read, b'{"name": "a", "text": "1", "alternatives": ["two"]}\n'),
    "lines.csv": (measured_file.read, b"state,energy (eV),error (meV)\n1s,1.72,1\n2s,1.85,2\n"),
    "spectra.txt": (measured_file.read, b"nm;0 kV/cm;5 kV/cm\n700,5;0,1;0,2\n701,5;0,3;0,4\n"),
    **{
        f"couplings.{form.__name__}": (crystals.read, form().encode())
        for form in (couplings.tb2j, couplings.vampire, couplings.mcsolver, couplings.espins)
    },
    **{
        f"couplings.{name}": (functools.partial(couplings.read_among, name), text.encode())
        for name, text in couplings.COMPANIONS.items()
    },
    "config.json": (lambda path: run_folder.read_config(path.parent), "runs/hybrid/config.json"),
    "small.graph": (search_graph, "exported/hybrid/words.graph"),
}
MODELS = {  # without checksums, so that only their shapes tell
    "float.safetensors": (run_transducer, "runs/speech/recognizer.safetensors"),
    "codes.safetensors": (run_transducer, "runs/speech4/recognizer.safetensors"),
    "jax.safetensors": (recognizer.load, "runs/speech4/recognizer.safetensors"),
    "hybrid.safetensors": (
        lambda path: packed_hybrid.read(path).log_likelihoods([SOUND]),
        "runs/hybrid/hybrid.safetensors",
    ),
    "words.graph": (search_graph, "runs/hybrid/words.graph"),
    "letters.safetensors": (language_model.load, "runs/language-model4/language_model.safetensors"),
    "texts.safetensors": (classifier.load, "runs/phrases/classifier.safetensors"),
    "images.safetensors": (image_classifier.load, "runs/vision/classifier.safetensors"),
    "pairs.safetensors": (translator.load, "runs/numbers/translator.safetensors"),
}
SLOWER = {"a.m4a", "a.webm", "texts.safetensors", "images.safetensors", "pairs.safetensors"}


@pytest.fixture(scope="module")
def samples(tmp_path_factory):
    return gather(tmp_path_factory.mktemp("samples"))


def gather(folder):
    for name in ("speech", "0.2.0"):
        with tarfile.open(Path(__file__).parent / "released" / f"{name}.tar.xz") as archive:
            archive.extractall(folder, filter="data")
    for name in ("a.m4a", "a.webm") if shutil.which("ffmpeg") else ():
        command = ["ffmpeg", "-v", "error", "-i", "-", folder / name]
        subprocess.run(command, input=encode_audio("WAV"), check=True)
    return folder


def check(name, content, path, seed):
    """Reads a file after up to three changes."""
    draw = random.Random(f"{name} {seed}")
    read, change = (MODELS[name][0], edit_packed) if name in MODELS else (READERS[name][0], edit)
    for _ in range(draw.choice([1, 1, 2, 3])):
        content = change(content, draw)
    path.write_bytes(content)
    try:
        with np.errstate(all="ignore" if name in MODELS else None):  # a weight may be anything
            read(path)
    except ValueError as error:
        is_clear = re.search(f"{re.escape(path.parent.name)}|is damaged", str(error))
        is_clear = is_clear and len(str(error)) < 900
        if not is_clear or isinstance(error, UnicodeError):
            raise


@pytest.mark.sampled(0, 1)
@pytest.mark.filterwarnings("ignore:.* cut off")  # such a recording is read
@pytest.mark.filterwarnings(r"ignore:.*couplings\.:UserWarning")  # read, with a remark
@pytest.mark.parametrize("name", READERS | MODELS)
def test_damaged_files_give_one_clear_error(name, samples, tmp_path):
    read, content = (READERS | MODELS)[name]
    if isinstance(content, str) and not (samples / content).exists():
        pytest.skip("ffmpeg is missing")
    content = (samples / content).read_bytes() if isinstance(content, str) else content
    path = tmp_path / name
    path.write_bytes(content)
    read(path)  # the undamaged file is one
    for number in range(NUMBER // 8 if name in SLOWER or read is read_audio else NUMBER):
        check(name, content, path, f"{SEED} {number}")
