"""The `checkpoints` of `quantize_pretrained`: one file for the quantized weights of each block.

A file is named by a digest of all that its contents depend on: the traced function, the batches,
the options, the edition of the rules, and the weights up to its block. Another call therefore never
takes it for its own, and no file needs to be deleted.

If arrays are sharded across processes, all processes compute the same names. The first one writes
the files and reads them for all, so the folder need not be shared.
"""

import contextlib
import hashlib
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from ... import processes
from ...files import locks
from ...jax_tools import global_arrays
from .._tracing.candidates import Batch
from .._tracing.editions import CURRENT_EDITION
from .._tracing.stored import Stored
from ..files import weight_file
from . import _fingerprint
from ._blocks import Block, CutFunction
from ._graph import Part

PathLike = str | os.PathLike[str]


def lock_if_alone(folder: PathLike | None) -> contextlib.AbstractContextManager[None]:
    """Locks the folder before any work, unless other processes may be part of the same call."""
    return locks.sole_writer(None if folder is None or processes.are_several() else folder)


@contextlib.contextmanager
def open_folder(
    folder: PathLike | None, cut: CutFunction, batches: Sequence[Batch]
) -> Iterator[Path | None]:
    """Creates the folder, and locks it in the process that writes to it."""
    if folder is None:
        yield None
        return
    is_collective = _is_collective(cut, batches)
    with contextlib.ExitStack() as stack:
        is_busy = False
        if processes.is_first() or not is_collective:
            try:
                stack.enter_context(locks.sole_writer(folder))
            except locks.InUseError:
                is_busy = True
        # All processes must raise, or the others would wait for the first one.
        if processes.largest(is_busy) if is_collective else is_busy:
            raise locks.InUseError(locks.describe_use(folder))
        Path(folder).mkdir(parents=True, exist_ok=True)
        yield Path(folder)


class RoundedBlocks:
    """The quantized weights of each block in a folder; without a folder, nothing is kept."""

    def __init__(
        self, folder: Path | None, cut: CutFunction, batches: Sequence[Batch], options: Any
    ):
        self._folder = folder
        self._digest = hashlib.sha256(repr((options, CURRENT_EDITION)).encode())
        self._unwritten: dict[Path, Sequence[Stored]] = {}
        if folder is None:
            return
        self._is_collective = _is_collective(cut, batches)
        self._mesh = next(filter(None, map(_find_mesh, _list_arrays(cut, batches))), None)
        self.note(jax.tree.leaves(batches), [*map(_fingerprint.of_jaxpr, cut.jaxprs)])
        if any(map(_fingerprint.hides_code, cut.jaxprs)):
            self._note_activations(cut, batches)

    def note(self, arrays: Sequence[Any], description: Any) -> None:
        """Makes all later files depend on some arrays, and on a description of them."""
        if self._folder is not None:
            self._digest.update(repr((description, [*map(_fingerprint.of_array, arrays)])).encode())

    def read(self, parts: Sequence[Part]) -> dict[Part, Stored]:
        """Reads what `flush` has kept at this point; nothing if its file is missing or damaged."""
        if self._folder is None or not parts:
            return {}
        path = self._folder / self._name()
        try:
            contents = _read_for_all(path) if self._is_collective else weight_file.read(path, "")
        except ValueError:
            return {}
        weights = [contents.leaves[str(place)] for place in range(len(parts))]
        # With the shardings of an uninterrupted call, later blocks sum in the same order.
        if self._mesh is not None and contents.notes["mesh"] == _describe_mesh(self._mesh):
            weights = _shard(weights, self._mesh, contents.notes["specs"])
        return dict(zip(parts, weights, strict=True))

    def add(self, rounded: Sequence[Stored]) -> None:
        """Takes the weights of the block that was noted last; they may be still in the making."""
        if self._folder is not None:
            self._unwritten[self._folder / self._name()] = rounded

    def flush(self) -> None:
        """Waits for the weights that were added, and writes them."""
        while self._unwritten:
            path, weights = self._unwritten.popitem()
            specs = [*map(_describe_spec, jax.tree.leaves(weights))]
            notes = {"mesh": self._mesh and _describe_mesh(self._mesh), "specs": specs}
            weights = jax.tree.map(global_arrays.gather, weights)
            if processes.is_first() or not self._is_collective:
                leaves = {str(place): stored for place, stored in enumerate(weights)}
                weight_file.write(path, weight_file.Contents(leaves, {}, notes))

    def _name(self) -> str:
        return f"{self._digest.hexdigest()[:32]}.safetensors"

    def _note_activations(self, cut: CutFunction, batches: Sequence[Batch]) -> None:
        """Identifies a function by the outputs of all its blocks, at the cost of one more pass."""
        streams = [*map(cut.start, batches)]
        for number in range(len(cut.block_parts)):
            weights = cut.read_block(number)
            for stream in streams:
                block = stream.blocks[number]
                arrays = [weights[part] for part in block.parts]
                outputs = cut.run(Block.__call__, block, arrays, stream.inputs(block))
                stream.advance(block, outputs)
                self.note(outputs, "activations")


def _list_arrays(cut: CutFunction, batches: Sequence[Batch]) -> list[jax.Array]:
    """Lists the call's device arrays, and a new one, which follows any `jax.set_mesh`."""
    arrays = jax.tree.leaves((cut.parameters, batches, jnp.zeros(())))
    return [array for array in arrays if isinstance(array, jax.Array)]


def _is_collective(cut: CutFunction, batches: Sequence[Batch]) -> bool:
    """Tells whether all processes make this call together; one may also calibrate by itself."""
    devices = set().union(*(array.sharding.device_set for array in _list_arrays(cut, batches)))
    num_processes = len({device.process_index for device in devices})
    if 1 < num_processes < jax.process_count():
        raise ValueError(
            "with `checkpoints`, arrays must be on one process or on all, but they are sharded "
            f"across {num_processes} of {jax.process_count()}. Use a mesh of all devices, or omit "
            "`checkpoints`."
        )
    return num_processes > 1


def _read_for_all(path: Path) -> weight_file.Contents:
    """Reads the first process's file in all processes; if that fails, all raise a ValueError."""
    content = b""
    if processes.is_first():
        with contextlib.suppress(OSError):
            content = path.read_bytes()
    if not (size := processes.largest(len(content))):
        raise ValueError(f"{path}: there is no such file.")
    received = multihost_utils.broadcast_one_to_all(np.frombuffer(content.ljust(size), np.uint8))
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, path.name)
        copy.write_bytes(np.asarray(received, np.uint8).tobytes())
        return weight_file.read(copy, "")


def _find_mesh(array: jax.Array) -> Any:
    return array.sharding.mesh if isinstance(array.sharding, jax.NamedSharding) else None


def _describe_mesh(mesh: Any) -> str:
    return f"{mesh.shape_tuple} {mesh.axis_types}"


def _describe_spec(array: jax.Array) -> list[Any] | None:
    return [*array.sharding.spec] if isinstance(array.sharding, jax.NamedSharding) else None


def _shard(weights: list[Stored], mesh: Any, specs: Sequence[list[Any] | None]) -> list[Stored]:
    """Shards the arrays of some weights as `_describe_spec` has recorded."""

    def place(array: jax.Array, spec: list[Any] | None) -> jax.Array:
        if spec is None:
            return array
        axes = (tuple(names) if isinstance(names, list) else names for names in spec)  # from JSON
        return global_arrays.put(global_arrays.gather(array), jax.NamedSharding(mesh, jax.P(*axes)))

    arrays, structure = jax.tree.flatten(weights)
    return structure.unflatten(map(place, arrays, specs))
