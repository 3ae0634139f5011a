"""Whisper's parameters in 4 or 8 bits: quantized at their first use, then read from the cache."""

import contextlib
import dataclasses
import hashlib
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ...core.files import cache_entries, caching, table_file, whole_file
from ...core.files.data_folder import cache_dir
from ...core.guards.texts import show
from ...core.quantization import PretrainedNetwork, deployed, load_pretrained
from ...core.quantization.any_network import Stored
from ...core.quantization.files import weight_file
from .. import audio
from ..features import whisper_mel
from ..hub import whisper
from ..hub.whisper_files import Checkpoint, QuantizedCheckpoint, describe
from .tokens import Tokens

_PROMPTS = Path(__file__).parents[1] / "prompts"

# The calibration data.
_BATCHES = 40
_FRAMES = 1000  # of features in a batch, 10 s
_SAMPLES = 150 * _FRAMES  # most samples of speech in a batch, which leaves 0.6 s of silence
_TOKENS = 160  # in a batch, of several texts in a row
_PROMPT_CHARACTERS = range(21, 70)  # length of the prompts that are used, two in each batch
_SPEEDS = 0.8, 1.4  # range of the factor by which the speech is stretched
_LANGUAGES = 30  # how many of Whisper's languages, from its first on, stand before texts
_TRANSLATED_SHARE = 0.1  # of these texts

# The size of a 4-bit model. What its codes and scales leave of it buys 8 bits for the most
# sensitive matrices.
_BYTES_PER_WEIGHT = 0.55
_SPARE_BYTES = 1e6
_POSITIONS = r".*embed_positions.*"  # tables of positions, which stay in float16

# The code that decides how weights are rounded: its digest is the version of the quantizer.
_QUANTIZER = (
    "core/quantization/pretrained",
    "core/quantization/gptq.py",
    "speech/whisper/quantized_weights.py",
)


def cache_folder() -> Path:
    """Where quantized weights are kept, by checkpoint, and compiled programs, which are shared."""
    return cache_dir() / "whisper"


def load(checkpoint: Checkpoint, tokens: Tokens, bits: int, *, lean: bool = False) -> Any:
    """Loads a checkpoint's parameters, and quantizes them unless the cache has that.

    Args:
        checkpoint: the model.
        tokens: its vocabulary, for the calibration texts.
        bits: 4 or 8, which give parameters for `deployed` functions; or 32.
        lean: with 4 bits, spend no extra bytes on giving sensitive matrices 8.
    """
    if isinstance(checkpoint, QuantizedCheckpoint):
        return _read_saved(checkpoint, bits)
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
        # Another process may have done it while this one waited.
        if (params := _read_cached(folder / name)) is not None:
            return params
        whole_file.write_text(folder / cache_entries.ORIGIN, checkpoint.name)
        blocks = folder / "blocks"  # from which an interrupted call goes on
        network = _quantize(checkpoint, tokens, bits, blocks, lean=lean)
        network.save(folder / name)
        caching.remove(blocks)
    cache_entries.keep_within(cache_dir(), bound, folder)
    return network.params


def save(checkpoint: Checkpoint, bits: int, path: Path) -> None:
    """Atomically writes a quantized model into one file, which needs no other to be opened."""
    whole_file.check_folder(path)  # before minutes of work
    if isinstance(checkpoint, QuantizedCheckpoint):
        raise ValueError(f"{checkpoint.name}: is quantized already; copy that file.")
    params = load(checkpoint, Tokens(checkpoint), bits)
    weight_file.write(path, weight_file.Contents(params, {}, describe(checkpoint, bits)))


def _read_saved(checkpoint: QuantizedCheckpoint, bits: int) -> Any:
    """The parameters of a file of `save`, with their own width; for 32 bits, dequantized."""
    if bits == 8 != checkpoint.notes["bits"]:
        raise ValueError(f"{checkpoint.name}: has weights of 4 bits; leave out `--bits 8`.")
    params = weight_file.read(checkpoint.packed[0], "write it by `gossamer quantize`").leaves
    if bits < 32:
        return params
    dequantize = jax.jit(deployed(lambda weight: weight.astype(np.float32)))
    return {name: dequantize(weight) for name, weight in params.items()}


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
    checkpoint: Checkpoint, tokens: Tokens, bits: int, blocks: Path, *, lean: bool
) -> PretrainedNetwork:
    """Quantizes a checkpoint after training, calibrated on the bundled recordings."""
    from ...core.quantization import quantize_pretrained

    # Matrices stay in their files, in the type that they have there.
    params, size = checkpoint.load_params(mapped=True), _SPARE_BYTES
    for name, tensor in params.items():
        if re.fullmatch(_POSITIONS, name):
            params[name] = tensor.astype(np.float16)
            size += params[name].nbytes
        else:
            params[name] = tensor.astype(np.float32) if tensor.ndim == 1 else tensor
            size += _BYTES_PER_WEIGHT * tensor.size
    show(
        f"{checkpoint.name}: quantizing to {bits} bits, once; this takes minutes, and goes on "
        "where it is interrupted.",
        file=sys.stderr,
    )
    network = quantize_pretrained(
        whisper.apply_packed,
        params,
        _calibration_batches(tokens, params["encoder.conv1.weight"].shape[1]),
        weight_bits=bits,
        keep=_POSITIONS,
        max_bytes=int(size) if bits == 4 and not lean else None,
        checkpoints=blocks,
    )
    # Whatever the checkpoint's type, what is dequantized shall not be rounded to it once more.
    widened = {
        name: dataclasses.replace(weight, dtype=np.dtype(np.float32))
        for name, weight in network.params.items()
        if isinstance(weight, Stored)
    }
    return dataclasses.replace(network, params=network.params | widened)


def read(path: Path) -> dict[str, Any]:
    """Reads the quantized parameters that a fine-tuning run has stored."""
    return weight_file.read(path, "train anew in another folder").leaves


def write(path: Path, params: dict[str, Any]) -> None:
    """Atomically writes the quantized parameters of a fine-tuning run."""
    weight_file.write(path, weight_file.Contents(params, {}, {}))


def _calibration_batches(tokens: Tokens, filters: int) -> Iterator[tuple[np.ndarray, ...]]:
    """Yields features, tokens and positions for `whisper.apply_packed`, from the bundled prompts.

    The prompts are one English voice on a telephone. So that the quantized model also suits other
    speech, the audio is distorted, and all texts of a batch but the first have the tokens of other
    languages and are partly random.
    """
    random = np.random.default_rng(0)
    rows = [
        row
        for _, row in table_file.read(_PROMPTS / "transcripts.tsv", ["text"])
        if row["split"] == "train" and len(row["text"]) in _PROMPT_CHARACTERS
    ]
    for _ in range(_BATCHES):
        prompts = random.choice(np.array(rows), 2, replace=False)
        rate = int(whisper_mel.RATE * random.uniform(*_SPEEDS))  # another pitch and tempo
        speech = np.concatenate([_read_prompt(row, rate) for row in prompts])
        features = whisper_mel.window(_distort(speech[:_SAMPLES], random), _FRAMES, filters)

        sentences = "".join(f" {row['text'].capitalize()}." for row in prompts)
        spoken = np.array(tokens.encode(sentences))
        texts = [[*tokens.prefix("en"), *spoken]]
        while sum(map(len, texts)) < _TOKENS:
            language = random.choice([*tokens.languages][:_LANGUAGES] or ["en"])
            # The cube favors low ids, which are the frequent tokens.
            random_tokens = (tokens.end * random.random(len(spoken)) ** 3).astype(int)
            is_replaced = random.random(len(spoken)) < random.random()
            prefix = tokens.prefix(language, translate=random.random() < _TRANSLATED_SHARE)
            texts.append([*prefix, *np.where(is_replaced, random_tokens, spoken)])
        positions = np.concatenate([np.arange(len(text)) for text in texts])
        yield features[None], np.concatenate(texts)[None, :_TOKENS], positions[None, :_TOKENS]


def _read_prompt(row: dict[str, str], rate: int) -> np.ndarray:
    path = _PROMPTS / f"{row['name']}.flac"
    return audio.read(path, rate, start=float(row["start"]), end=float(row["end"]))


def _distort(speech: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Adds high frequencies, noise and reverberation to telephone speech, at random levels."""
    spectrum = np.fft.rfft(speech)
    frequencies = np.linspace(0.01, 1, len(spectrum))  # 1 is half the sample rate

    # A telephone has nothing in the upper half. The mirrored spectrum fills it, and so do the
    # harmonics of the rectified speech.
    harmonics = np.fft.rfft(np.abs(speech)) * (frequencies > 0.5)
    treble = (spectrum[::-1] + harmonics) * frequencies**2
    # From white noise (exponent 0) to brown noise (exponent -1).
    noise = np.fft.rfft(random.normal(size=len(speech))) * frequencies ** -random.uniform(0, 1)
    # A room's response is half a second of noise, which decays within 200 to 1500 samples.
    room = random.normal(size=8000) * np.exp(-np.arange(8000) / random.uniform(200, 1500))
    reverberation = spectrum * np.fft.rfft(room, len(speech))

    def below_speech(added_spectrum: np.ndarray, min_db: float, max_db: float) -> np.ndarray:
        added = np.fft.irfft(added_spectrum, len(speech))
        return added / added.std() * speech.std() * 10 ** (-random.uniform(min_db, max_db) / 20)

    mixed = speech + (
        below_speech(treble, 10, 40)
        + below_speech(noise, 5, 50)
        + below_speech(reverberation, 3, 30)
    )
    peak = 10 ** -random.uniform(0, 1.2)  # 0 to 24 dB below full scale
    return mixed / np.abs(mixed).max() * peak
