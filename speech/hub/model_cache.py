"""The quantized weights of named models: made at their first use, cached, and shared as a file."""

import contextlib
import dataclasses
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ...core.files import cache_entries, cache_kinds, caching, locks, whole_file
from ...core.guards import user_warnings
from ...core.guards.texts import show
from ...core.kernels.cpp import calls
from ...core.models.quantized_files import QuantizedFiles
from ...core.quantization._tracing.stored import Stored
from ...core.quantization.files import weight_file
from ...core.quantization.formats._stepped import Stepped
from ...core.quantization.granularity import CHANNEL
from ...core.quantization.packed.network import PretrainedNetwork, deployed

Params = dict[str, Any]


def choose_bits(model_name: str, bits: int) -> int:
    """Returns the width in which a model runs: `bits`, or 32 on a CPU without kernels."""
    # XLA alone would unpack all weights for each token.
    if bits == 32 or jax.default_backend() != "cpu" or calls.register():
        return bits
    user_warnings.warn(
        f"{model_name} will run unquantized (32-bit), because gossamer's native CPU kernels are "
        "not available. To build them, reinstall gossamer with a C++ compiler present."
    )
    return 32


def load(path: Path, model_name: str, quantize: Callable[[Path], PretrainedNetwork]) -> Params:
    """Reads quantized parameters from the cache, and makes them first if they are not there.

    Args:
        path: of their file, in a folder from `pretrained.version.find_folder`.
        model_name: for messages, and for `gossamer cache`.
        quantize: makes them, given a folder for the `checkpoints` of `quantize_pretrained`.
    """
    if (params := _read_cached(path)) is not None:
        return params
    folder, bound = path.parent, cache_entries.read_bound()
    cache_entries.claim(folder, cache_kinds.MODELS)
    caching.check_writable(folder)
    with locks.one_at_a_time(folder, f"quantizes {model_name}"):
        # Another process may have done it while this one waited.
        if (params := _read_cached(path)) is not None:
            return params
        whole_file.write_text(folder / cache_kinds.ORIGIN, model_name)
        blocks = folder / "blocks"  # from which an interrupted call goes on
        network = quantize(blocks)
        show(f"{model_name}: storing the quantized model in {folder}.", file=sys.stderr)
        params = {name: _widen(weight) for name, weight in network.params.items()}
        dataclasses.replace(network, params=params).save(path)
        cache_entries.remove(folder, cache_kinds.MODELS, blocks.name)
    # The folder is CACHE/FAMILY/MODEL, and the bound holds for the models of all families.
    cache_entries.keep_within(folder.parents[1], bound, folder)
    return params


def announce(model_name: str, bits: int) -> None:
    """Tells the user why the first call takes long, and what precedes its progress bar."""
    show(
        f"{model_name}: quantizing to {bits} bits. This one-time step takes minutes, and resumes "
        "if it is interrupted.",
        file=sys.stderr,
    )
    show("preparing the calibration data and checking the weights", file=sys.stderr)


def write(path: Path, params: Params, notes: dict[str, Any] | None = None) -> None:
    """Writes parameters atomically; with the notes of `quantized_files.describe`, a whole model."""
    weight_file.write(path, weight_file.Contents(params, {}, notes or {}))


def read_run(paths: Sequence[Path]) -> Params:
    """Reads the parameters of a run that fine-tunes: its base, its adapters, or both."""
    contents = (weight_file.read(path, "train again in a new run folder") for path in paths)
    return {name: x for each in contents for name, x in each.leaves.items()}


def read_shared(files: QuantizedFiles, bits: int) -> Params:
    """Reads the parameters of a model in one file; for 32 bits, they are dequantized."""
    if bits == 8 and files.notes["bits"] == 4:
        raise ValueError(
            f"{files.name}: this file has weights of 4 bits, so it cannot run as an 8-bit model. "
            "Omit `--bits 8`."
        )
    params = weight_file.read(files.path, "create it with `gossamer quantize`").leaves
    if bits < 32:
        return params
    dequantize = jax.jit(deployed(lambda weight: weight.astype(np.float32)))
    return {name: dequantize(weight) for name, weight in params.items()}


def with_four_bit_activations(params: Params) -> Params:
    """Returns the parameters that `quantize_pretrained` would give with ``activation_bits=4``.

    Their codes are the same, since weights are rounded for float inputs.
    """
    return {
        name: dataclasses.replace(weight, activation=Stepped(4, CHANNEL))
        if isinstance(weight, Stored) and weight.codes.bits == 4
        else weight
        for name, weight in params.items()
    }


def _read_cached(path: Path) -> Params | None:
    """Returns the parameters in a file of the cache; None if it is missing or damaged."""
    try:
        params = weight_file.read(path, "").leaves
    except ValueError:
        return None
    with contextlib.suppress(OSError):  # a read-only cache
        os.utime(path.parent)  # the bound on the cache spares what was used lately
    return params


def _widen(weight: Any) -> Any:
    """Makes a weight dequantize to float32, so that it is not rounded to the checkpoint's type."""
    is_stored = isinstance(weight, Stored)
    return dataclasses.replace(weight, dtype=np.dtype(np.float32)) if is_stored else weight
