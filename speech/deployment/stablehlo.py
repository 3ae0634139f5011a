"""Export of a recognizer to StableHLO, with its parameters.

The file is read by `jax.export.deserialize` wherever JAX runs, without gossamer:

    program = jax.export.deserialize(Path("recognizer.stablehlo").read_bytes())
    labels, label_paddings, frames, scores = program.call(waveform, paddings)
"""

import contextlib
import os
from collections.abc import Iterator, Sequence

import jax
import jax.numpy as jnp

from ...core.files import whole_file
from ..config.packed_recognizer import check_whole
from ..decoding import recognizer
from ..decoding.fusion import FusedModels
from ..decoding.recognizer import Recognizer


def export(
    source: Recognizer,
    path: str | os.PathLike,
    *,
    batch: int = 1,
    seconds: float = 12.0,
    beam: int = 1,
    nbest: int = 1,
    language_models: FusedModels | None = None,
    platforms: Sequence[str] = ("cpu",),
) -> int:
    """Writes the program from samples to labels, atomically.

    Args:
        source: the recognizer.
        path: the file.
        batch: batch size.
        seconds: the length that they are padded to.
        beam: beam width; 1 is greedy search.
        nbest: sequences of each recording.
        language_models: fused into the beam search.
        platforms: targets, of "cpu", "cuda", "tpu".

    Returns:
        Bytes of the file.

    Raises:
        ValueError: if a dependency of `jax.export` is missing, or the recognizer is an ensemble.
    """
    recognizer.check_alone(source)
    check_whole(source.config)

    def read(waveform: jax.Array, paddings: jax.Array):
        static = (source.model, source.config.data, beam, nbest)
        decoded = recognizer.decode(*static, source.params, language_models, waveform, paddings)
        return tuple(decoded)

    length = round(seconds * source.config.data.sample_rate)
    shape = jax.ShapeDtypeStruct((batch, length), jnp.float32)
    with _without_source_folders():
        program = jax.export.export(jax.jit(read), platforms=platforms)(shape, shape)
    try:
        content = program.serialize()
    except ImportError as error:
        raise ValueError(
            f"`jax.export` needs {error.name}: pip install '.[export]' in a checkout of gossamer."
        ) from error
    whole_file.write_bytes(path, content)
    return len(content)


@contextlib.contextmanager
def _without_source_folders() -> Iterator[None]:
    """Keeps the user's folders out of a program, which notes the source line of each operation."""
    option = "jax_hlo_source_file_canonicalization_regex"  # what matches it is taken out of paths
    earlier = getattr(jax.config, option)
    jax.config.update(option, ".*")
    try:
        yield
    finally:
        jax.config.update(option, earlier)
