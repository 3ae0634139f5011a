"""Whisper's parameters in 4 or 8 bits: quantized at their first use, then read from the cache."""

import contextlib
import hashlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from ...core.files import cache_entries, caching, table_file, whole_file
from ...core.files.data_folder import cache_dir
from ...core.guards.texts import show
from ...core.quantization import PretrainedNetwork, load_pretrained
from ...core.quantization.files import weight_file
from .. import audio
from ..features import whisper_mel
from ..hub import whisper
from ..hub.whisper_files import Checkpoint
from .tokens import Tokens

_PROMPTS = Path(__file__).parents[1] / "prompts"
_BATCHES, _FRAMES, _TOKENS = 40, 1000, 160  # of calibration; frames and tokens of each batch
_BYTES = 0.55  # for each weight in 4 bits; the most sensitive matrices fill that up with 8
_POSITIONS = r".*embed_positions.*"
# The code that decides how weights are rounded: its digest is the version of the quantizer.
_QUANTIZER = "core/quantization/pretrained", "speech/whisper/quantized_weights.py"


def cache_folder() -> Path:
    """Where quantized weights are kept, by checkpoint, and compiled programs, which are shared."""
    return cache_dir() / "whisper"


def load(checkpoint: Checkpoint, tokens: Tokens, bits: int, *, lean: bool = False) -> Any:
    """The parameters for `deployed` functions; if `lean`, few matrices get 8 bits in place of 4."""
    if bits == 32:
        return {name: np.asarray(x, np.float32) for name, x in checkpoint.load_params().items()}
    if bits == 4 and checkpoint.packed:
        return {name: x for path in checkpoint.packed for name, x in read(path).items()}
    name = f"{bits}-bits-lean.safetensors" if lean else f"{bits}-bits.safetensors"
    key = f"{checkpoint.version} {caching.digest_sources(_QUANTIZER)}"
    folder = cache_folder() / hashlib.sha256(key.encode()).hexdigest()[:32]
    if (params := _read_cached(folder / name)) is not None:
        return params

    bound = cache_entries.read_bound()
    caching.check_writable(folder)
    with caching.one_at_a_time(folder, f"quantizes {checkpoint.name}"):
        if (params := _read_cached(folder / name)) is not None:
            return params
        whole_file.write_text(folder / cache_entries.ORIGIN, checkpoint.name)
        small = _quantize(checkpoint, tokens, bits, lean=lean)
        small.save(folder / name)
    cache_entries.keep_within(cache_dir(), bound, folder)
    return small.params


def _read_cached(path: Path) -> Any:
    """The parameters in a file of the cache; None if it is missing or damaged."""
    try:
        params = load_pretrained(path, whisper.apply).params
    except ValueError:
        return None
    with contextlib.suppress(OSError):  # a read-only cache
        os.utime(path.parent)  # the bound on the cache spares what was used lately
    return params


def _quantize(
    checkpoint: Checkpoint, tokens: Tokens, bits: int, *, lean: bool
) -> PretrainedNetwork:
    from ...core.quantization import quantize_pretrained

    params = load(checkpoint, tokens, 32)
    params |= {
        name: x.astype(np.float16) for name, x in params.items() if "embed_positions" in name
    }
    show(
        f"{checkpoint.name}: quantizing to {bits} bits, once; this takes minutes.", file=sys.stderr
    )
    batches = _calibration_batches(tokens, params["encoder.conv1.weight"].shape[1])
    size = sum(x.nbytes if x.dtype == np.float16 else _BYTES * x.size for x in params.values())
    options = {"keep": _POSITIONS, "max_bytes": int(size + 1e6) if bits == 4 and not lean else None}
    return quantize_pretrained(whisper.apply_packed, params, batches, weight_bits=bits, **options)


def read(path: Path) -> dict[str, Any]:
    """The parameters in a file of a run."""
    return weight_file.read(path, "train anew in another folder").leaves


def write(path: Path, params: dict[str, Any]) -> None:
    """Atomically writes what `read` loads."""
    weight_file.write(path, weight_file.Contents(params, {}, {}))


def _calibration_batches(tokens: Tokens, filters: int) -> Iterator[tuple[np.ndarray, ...]]:
    """Features, tokens and positions from the bundled prompts.

    These are one English voice on a telephone.  So that the codes suit others, the audio is varied,
    and most texts have other language tokens and are partly random.
    """
    random = np.random.default_rng(0)
    rows = [
        row
        for _, row in table_file.read(_PROMPTS / "transcripts.tsv", ["text"])
        if row["split"] == "train" and 20 < len(row["text"]) < 70
    ]
    for _ in range(_BATCHES):
        chosen = random.choice(np.array(rows), 2, replace=False)
        rate = int(whisper_mel.RATE * random.uniform(0.8, 1.4))  # another pitch and tempo
        speech = np.concatenate([_read_prompt(row, rate) for row in chosen])
        features = whisper_mel.window(_vary(speech[: 150 * _FRAMES], random), _FRAMES, filters)
        sentences = "".join(f" {x['text'].capitalize()}." for x in chosen)
        said = np.array(tokens.encode(sentences))
        texts = [[*tokens.prefix("en"), *said]]
        while sum(map(len, texts)) < _TOKENS:
            language = random.choice([*tokens.languages][:30] or ["en"])
            others = (tokens.end * random.random(len(said)) ** 3).astype(int)  # frequent ones first
            mixed = np.where(random.random(len(said)) < random.random(), others, said)
            texts.append([*tokens.prefix(language, translate=random.random() < 0.1), *mixed])
        positions = np.concatenate([np.arange(len(text)) for text in texts])
        yield features[None], np.concatenate(texts)[None, :_TOKENS], positions[None, :_TOKENS]


def _read_prompt(row: dict[str, str], rate: int) -> np.ndarray:
    times = {name: float(row[name]) for name in ("start", "end")}
    return audio.read(
        _PROMPTS / f"{row['name']}.flac", rate, start=times["start"], end=times["end"]
    )


def _vary(speech: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """With high frequencies, a room, noise of any color, and another level."""

    def scaled(x: np.ndarray, low: float, high: float) -> np.ndarray:  # decibels below the speech
        return x / x.std() * speech.std() * 10 ** (-random.uniform(low, high) / 20)

    number = len(speech) // 2 + 1
    frequencies = np.linspace(0.01, 1, number)
    mirrored = np.fft.rfft(speech)[::-1] + np.fft.rfft(np.abs(speech)) * (frequencies > 0.5)
    noise = np.fft.rfft(random.normal(size=len(speech))) * frequencies ** -random.uniform(0, 1)
    room = random.normal(size=8000) * np.exp(-np.arange(8000) / random.uniform(200, 1500))
    echo = np.fft.rfft(speech) * np.fft.rfft(room, len(speech))
    parts = (mirrored * frequencies**2, 10, 40), (noise, 5, 50), (echo, 3, 30)
    mixed = speech + sum(scaled(np.fft.irfft(x, len(speech)), *levels) for x, *levels in parts)
    return mixed / np.abs(mixed).max() * 10 ** -random.uniform(0, 1.2)
