"""Whisper's parameters in 4 or 8 bits: quantized at their first use, then read from the cache."""

import functools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from ....core.files import whole_file
from ....core.files.caching import cache_dir
from ....core.models import quantized_files
from ....core.quantization import PretrainedNetwork
from ....core.quantization.pretrained.version import find_folder
from ...corpora import calibration_speech
from ...features import whisper_mel
from ...hub import model_cache, quantized_checkpoints, whisper
from ...hub.whisper_files import SETTINGS, Checkpoint
from .tokens import WhisperTokens

# The calibration data.
_BATCHES = 40
_FRAMES = 1000  # of features in a batch, 10 s
_SAMPLES = 150 * _FRAMES  # most samples of speech in a batch, which leaves 0.6 s of silence
_TOKENS = 160  # in a batch, of several texts in a row
_PROMPTS = 2  # in a batch
_LANGUAGES = 30  # how many of Whisper's languages, from its first on, stand before texts
_TRANSLATED_SHARE = 0.1  # of these texts

# The size of a 4-bit model. What its codes and scales leave of it buys 8 bits for the most
# sensitive matrices.
_BYTES_PER_WEIGHT = 0.55
_SPARE_BYTES = 1e6
_POSITIONS = r".*embed_positions.*"  # tables of positions, which stay in float16
_BLOCK_BYTES = 1.5e9  # of memory for rounding; whisper-large-v3-turbo takes over 2 GB in all

# Raise it when other calibration data or options give other codes; a test holds a miniature to it.
RECIPE_VERSION = 1


def cache_folder() -> Path:
    """Returns the folder of quantized weights, by checkpoint, and of shared compiled programs."""
    return cache_dir() / "whisper"


def load(checkpoint: Checkpoint, tokens: WhisperTokens, bits: int, *, lean: bool = False) -> Any:
    """Loads a checkpoint's parameters, and quantizes them unless the cache has that.

    Args:
        checkpoint: the model.
        tokens: its vocabulary, for the calibration texts.
        bits: 4 or 8, which give parameters for `deployed` functions; or 32.
        lean: with 4 bits, spend no extra bytes on giving sensitive matrices 8.
    """
    name = f"{bits}-bits-lean.safetensors" if lean else f"{bits}-bits.safetensors"
    num_weights = _count_weights(checkpoint.read_json("config.json"))
    source = quantized_checkpoints.Source(
        checkpoint,
        checkpoint.packed,
        num_weights=num_weights,
        # The result, and the floats of the block that is being rounded: at least so much.
        memory_bytes=num_weights * bits / 8 + min(4 * num_weights, _BLOCK_BYTES) * (bits < 32),
        load_floats=checkpoint.load_params,
        find_cached=lambda: find_folder(cache_folder(), checkpoint.version, RECIPE_VERSION) / name,
        quantize=functools.partial(_quantize, checkpoint, tokens, bits, lean=lean),
    )
    return quantized_checkpoints.load(source, bits)


def _count_weights(config: dict[str, Any]) -> int:
    """Counts the weights of the matrices: an encoder layer has 12 squares, a decoder layer 16."""
    size = config["d_model"]
    squares = 12 * config.get("encoder_layers", 0) + 16 * config.get("decoder_layers", 0)
    return squares * size**2 + config.get("vocab_size", 0) * size


def save(checkpoint: Checkpoint, bits: int, path: Path) -> None:
    """Writes a quantized model atomically into one file, which needs no other to be opened."""
    whole_file.check_folder(path)  # before minutes of work
    notes = quantized_files.describe(checkpoint, SETTINGS, checkpoint.load_tokenizer(), bits)
    model_cache.write(path, load(checkpoint, WhisperTokens(checkpoint), bits), notes)


def _quantize(
    checkpoint: Checkpoint, tokens: WhisperTokens, bits: int, blocks: Path, *, lean: bool
) -> PretrainedNetwork:
    """Quantizes a checkpoint after training, calibrated on the bundled recordings."""
    from ....core.quantization import quantize_pretrained

    # Matrices stay in their files, in the type that they have there.
    params, size = checkpoint.load_params(mapped=True), _SPARE_BYTES
    for name, tensor in params.items():
        if re.fullmatch(_POSITIONS, name):
            params[name] = tensor.astype(np.float16)
            size += params[name].nbytes
        else:
            params[name] = tensor.astype(np.float32) if tensor.ndim == 1 else tensor
            size += _BYTES_PER_WEIGHT * tensor.size
    return quantize_pretrained(
        whisper.apply_packed,
        params,
        _calibration_batches(tokens, params["encoder.conv1.weight"].shape[1]),
        weight_bits=bits,
        keep=_POSITIONS,
        max_bytes=int(size) if bits == 4 and not lean else None,
        checkpoints=blocks,
    )


def _calibration_batches(tokens: WhisperTokens, filters: int) -> Iterator[tuple[np.ndarray, ...]]:
    """Yields features, tokens and positions for `whisper.apply_packed`, from the bundled prompts.

    So that the quantized model also suits other languages, all texts of a batch but the first have
    the tokens of other languages and are partly random.
    """
    random = np.random.default_rng(0)
    for _ in range(_BATCHES):
        speech, sentences = calibration_speech.draw(random, _PROMPTS, whisper_mel.RATE, _SAMPLES)
        features = whisper_mel.window(speech, _FRAMES, filters)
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
