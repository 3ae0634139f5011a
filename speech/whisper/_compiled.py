"""Compiled programs in the cache folder: a later process neither traces nor compiles them."""

import contextlib
import functools
import hashlib
import json
import os
import platform
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
from jax.experimental import serialize_executable

from ...core.files import whole_file


def load(
    folder: Path,
    name: str,
    function: Callable[..., Any],
    inputs: Sequence[Any],
    donate: Sequence[int] = (),
) -> Callable[..., Any]:
    """A function, compiled for the shapes of some inputs and the first device.

    A file that is missing, damaged or of another machine or version is made anew.  Where JAX's
    own persistent cache is on, that keeps new programs instead.

    Args:
        folder: of the files.
        name: tells this function from all others of the folder, with everything that it depends on
            but the shapes of its inputs and the source of gossamer.
        function: returns arrays in lists.
        inputs: arrays in lists, or their shapes.
        donate: positions of the inputs whose memory it may reuse.
    """
    leaves, tree = jax.tree.flatten((tuple(inputs), {}))
    key = f"{name} {[(x.shape, str(x.dtype)) for x in leaves]} {_describe_machine()}"
    path = folder / f"{hashlib.sha256(key.encode()).hexdigest()[:32]}.program"
    with contextlib.suppress(OSError, ValueError, jax.errors.JaxRuntimeError):
        digest, _, content = path.read_bytes().partition(b"\n")
        if digest.decode() == hashlib.sha256(content).hexdigest():
            outline, _, program = content.partition(b"\n")
            outputs = jax.tree.structure(json.loads(outline))
            return serialize_executable.deserialize_and_load(
                program, tree, outputs, execution_devices=jax.local_devices()[:1]
            )
    compiled = jax.jit(function, donate_argnums=donate).lower(*inputs).compile()
    # A program from JAX's cache loses its code if it is serialized again.
    if jax.config.values["jax_compilation_cache_dir"]:
        return compiled
    # Some back ends cannot serialize, and some disks are full: then the next process compiles too.
    with contextlib.suppress(OSError, ValueError, jax.errors.JaxRuntimeError):
        program, _, outputs = serialize_executable.serialize(compiled)
        content = json.dumps(outputs.unflatten([0] * outputs.num_leaves)).encode() + b"\n" + program
        folder.mkdir(parents=True, exist_ok=True)
        whole_file.write_bytes(path, hashlib.sha256(content).hexdigest().encode() + b"\n" + content)
    return compiled


@functools.cache
def _describe_machine() -> str:
    """What a compiled program depends on beside its function."""
    root = Path(__file__).parents[2]
    folders = "core/layers", "core/quantization", "speech/hub", "speech/whisper"
    sources = sorted(path for folder in folders for path in (root / folder).rglob("*.py"))
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()
    processor, device = Path("/proc/cpuinfo"), jax.local_devices()[0]
    flags = re.search(
        "(?m)^(flags|Features).*", processor.read_text() if processor.exists() else ""
    )
    names = "jax_enable_x64", "jax_default_matmul_precision", "jax_disable_most_optimizations"
    settings = [*map(jax.config.values.get, names), os.environ.get("XLA_FLAGS")]
    versions = jax.__version__, device.client.platform_version, device.device_kind
    return str((digest, flags[0] if flags else platform.node(), settings, versions))
