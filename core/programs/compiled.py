"""Compiled programs in the cache folder: a later process neither traces nor compiles them.

A file has three parts, each but the last ending in a line break: a SHA-256 of its key and of the
rest; the structure of the outputs in JSON; and the program as JAX pickles it. Loading it runs code,
so only a file that no other user can have written is loaded.

A "program" is a compiled XLA executable. A file is "private" if no other user can have written it,
and its "outline" is the JSON structure of the outputs.
"""

import contextlib
import functools
import hashlib
import json
import os
import platform
import re
from collections.abc import Callable, Hashable, Sequence
from pathlib import Path
from typing import Any

import jax
import jaxlib.version

from ... import __version__
from ..files import caching, locks, whole_file
from .fingerprint import fingerprint
from .weights import Weights

Function = Callable[..., Any]

# What reading or writing a program may raise; none is fatal, since it can be compiled anew.
_FAILURES = OSError, ValueError, NotImplementedError, jax.errors.JaxRuntimeError


class ProgramCache:
    """Compiles a model's functions once per input shape, and caches the executables on disk.

    Args:
        root: the folder that keeps the executables for later processes.
        sources: gossamer's folders and files that tracing runs; they are part of the cache key.
        transform: a wrapper to apply to each function, such as `deployed`.
        variant: a description of anything else that the executables depend on.
    """

    def __init__(
        self,
        root: Path,
        sources: tuple[str, ...],
        transform: Callable[[Function], Function] | None,
        variant: str,
    ):
        self._root, self._sources = root, sources
        self._transform, self._variant = transform, variant
        self._programs: dict[Hashable, Function] = {}

    def run(
        self,
        function: Function,
        weights: Weights,
        size: Hashable,
        *inputs: Any,
        donate: Sequence[int] = (),
    ) -> Any:
        """Calls ``function(params, *inputs)``, compiled at the first call with this `size`.

        Args:
            function: the function to run. Its name is part of the cache key.
            weights: its parameters.
            size: a key that determines the input shapes, and all values in the function's closure.
            *inputs: arrays, or lists of them.
            donate: positions of the function's arguments whose memory its results may reuse.
        """
        key = function.__name__, size, weights.digest
        if key not in self._programs:
            transformed = function if self._transform is None else self._transform(function)

            @functools.wraps(function, updated=())
            def flat(leaves: list[Any], *inputs: Any) -> Any:
                return transformed(weights.unflatten(leaves), *inputs)

            # The key on disk must also tell apart what is constant within one `ProgramCache`.
            name = f"{key} {self._transform is None} {self._variant}"
            arguments = weights.leaves, *inputs
            self._programs[key] = load(self._root, self._sources, name, flat, arguments, donate)
        return self._programs[key](weights.leaves, *inputs)


def load(
    root: Path,
    sources: tuple[str, ...],
    name: str,
    function: Function,
    inputs: Sequence[Any],
    donate: Sequence[int] = (),
) -> Function:
    """Compiles a function for the first device, or loads its executable from the disk cache.

    A file that is missing, damaged or of another machine or version is made anew.  Where JAX's
    own persistent cache is on, that keeps new programs instead.

    Args:
        root: the cache folder, with a subfolder for each user.
        sources: gossamer's folders and files that tracing runs; they are part of the cache key.
        name: the rest of the cache key. It must cover everything that the function depends on,
            except the input shapes and gossamer's source.
        function: the function to compile. It must return (nested) lists of arrays, since the
            structure is stored as JSON.
        inputs: its arguments, as (nested) lists of arrays; only their shapes and dtypes matter.
        donate: positions of the inputs whose memory it may reuse.
    """

    def compile_anew() -> jax.stages.Compiled:
        return jax.jit(function, donate_argnums=donate).lower(*inputs).compile()

    # Without a folder that only this user can write, no executable is stored or loaded.
    if (folder := caching.open_program_folder(root, _digest_code(sources))) is None:
        return compile_anew()
    leaves, tree = jax.tree.flatten((tuple(inputs), {}))  # JAX's pair of arguments and keywords
    key = f"{name} {[(x.shape, str(x.dtype)) for x in leaves]} {_describe_machine()}".encode()
    path = folder / f"{hashlib.sha256(key).hexdigest()[:32]}.program"
    if program := _read(path, key, tree):
        return program
    # If JAX's own cache is on, write no file: an executable that comes from that cache loses its
    # code when it is serialized again.
    if jax.config.values["jax_compilation_cache_dir"]:
        return compile_anew()
    with locks.one_at_a_time(folder):  # another process may write it while this one waits
        if not (program := _read(path, key, tree)):
            program = compile_anew()
            _write(path, key, program)
    return program


def load_lowered(
    root: Path, lowered: jax.stages.Lowered, devices: Sequence[Any]
) -> jax.stages.Compiled:
    """Compiles this process's part of a multi-process computation, or loads it from the cache.

    Args:
        root: the cache folder, with a subfolder for each user.
        lowered: the lowered computation.
        devices: all devices that it runs on, in the order of its mesh.
    """
    # The computation itself is the cache key, so no source files need to be hashed.
    computation = fingerprint(lowered)
    folder = caching.open_program_folder(root, _digest_code(()))
    if folder is None or computation is None:
        return lowered.compile()
    # The lowered text omits unused arguments, so the key needs the types of all arguments too.
    types = [(x.shape, x.dtype) for x in jax.tree.leaves(lowered.args_info)]
    # All processes lower the same text, but each compiles it for its own devices.
    placement = (jax.process_index(), [(device.id, device.process_index) for device in devices])
    key = hashlib.sha256(f"{computation} {types} {placement} {_describe_machine()}".encode())
    path = folder / f"{key.hexdigest()[:32]}.program"
    if program := _read(path, key.digest(), lowered.in_tree, lowered.out_tree, devices):
        return program
    program = lowered.compile()
    # The structure of the outputs need not be stored, since `lowered` has it.
    _write(path, key.digest(), program, outlines=False)
    return program


def _read(
    path: Path, key: bytes, inputs: Any, outputs: Any = None, devices: Sequence[Any] = ()
) -> jax.stages.Compiled | None:
    """Loads a cached executable; None if the file is missing, damaged or not private.

    `inputs` and `outputs` are the pytree structures of its arguments and results. By default,
    `outputs` is read from the file, and the executable runs on the first device.
    """
    with contextlib.suppress(*_FAILURES), path.open("rb") as file:
        # Loading runs code. The open file is checked, since its path could change meanwhile.
        if not caching.is_private(os.fstat(file.fileno())):
            return None
        # Three parts: a checksum, the outputs' structure in JSON (`outline`), and the executable.
        digest, _, content = file.read().partition(b"\n")
        if digest == _checksum(key, content):
            outline, _, program = content.partition(b"\n")
            if outputs is None:
                outputs = jax.tree.structure(json.loads(outline))
            return _import_serialization().deserialize_and_load(
                program, inputs, outputs, execution_devices=devices or jax.local_devices()[:1]
            )
    return None


def _import_serialization() -> Any:
    """Imports JAX's serializer of executables on first use.

    `mesh_nodes.skips` takes this import as a sign that the user will serialize a training step.
    """
    from jax.experimental import serialize_executable

    return serialize_executable


def _write(path: Path, key: bytes, compiled: jax.stages.Compiled, outlines: bool = True) -> None:
    """Writes an executable to a private file; with `outlines`, also its output structure."""
    # Some back ends cannot serialize, and some disks are full: then the next process compiles too.
    with contextlib.suppress(*_FAILURES):
        program, _, outputs = _import_serialization().serialize(compiled)
        # JSON cannot hold a pytree structure, so store nested lists with a 0 for each array.
        placeholders = outputs.unflatten([0] * outputs.num_leaves) if outlines else None
        outline = json.dumps(placeholders)
        content = outline.encode() + b"\n" + program
        path.unlink(missing_ok=True)  # a link would be followed
        whole_file.write_bytes(path, _checksum(key, content) + b"\n" + content)
        path.chmod(0o600)  # whatever the umask


def _checksum(key: bytes, content: bytes) -> bytes:
    """Returns the checksum that detects a damaged file, or one written for another key."""
    return hashlib.sha256(key + content).hexdigest().encode()


@functools.cache
def _digest_code(sources: tuple[str, ...]) -> str:
    """Hashes the source files and the versions of gossamer, JAX and jaxlib, for the cache key."""
    versions = __version__, jax.__version__, jaxlib.version.__version__
    return hashlib.sha256(f"{versions} {caching.digest_sources(sources)}".encode()).hexdigest()


@functools.cache
def _describe_machine() -> str:
    """Returns the processor, the device and the settings for which a program is compiled."""
    processor, device = Path("/proc/cpuinfo"), jax.local_devices()[0]
    # The instruction sets, as Linux lists them for x86 and Arm; elsewhere the host's name.
    cpu_info = processor.read_text() if processor.exists() else ""
    flags_line = re.search("(?m)^(flags|Features).*", cpu_info)
    cpu = flags_line[0] if flags_line else platform.node()
    options = "jax_enable_x64", "jax_default_matmul_precision", "jax_disable_most_optimizations"
    settings = [jax.config.values.get(option) for option in options]
    settings += [os.environ.get(variable) for variable in ("XLA_FLAGS", "GOSSAMER_PALLAS")]
    back_end = device.client.platform_version, device.device_kind
    return str((cpu, settings, back_end))
