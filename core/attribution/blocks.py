"""Examples in blocks of equal shape, processed by one compiled program.

Examples are a pytree of arrays that share a leading axis [N, ...].  The last block is filled up by
repeating its last example, and what was computed for the repetitions is dropped.  With devices, a
block is spread over them (a sharding of its leading axis; the compiler inserts what must be
exchanged).  With a journal, finished blocks are kept in files, so that a run that was stopped goes
on where it was; the journal's fingerprint covers every input, and another run's is refused.

Under `jax.jit` or `jax.vmap` the blocks are a loop within the caller's program.
"""

import hashlib
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.core
import jax.numpy as jnp
import numpy as np

from ..files import whole_file
from ..jax_tools.trees import is_traced


class Padding(NamedTuple):
    """The padding of variable-length examples, such as texts.

    Examples are processed by rising length, and each block is trimmed to the length that it needs.
    An example's result must not depend on its padding.
    """

    lengths: Callable[[Any], np.ndarray]
    """examples -> [N] int, their unpadded lengths"""
    cut: Callable[[Any, int], Any]
    """(block, length) -> the block, without what lies beyond that length"""
    widths: tuple[int, ...]
    """Lengths to cut to, rising: each is compiled for.  Blocks that need more are not cut."""


@dataclass(frozen=True)
class Blocks:
    """How an attribution method walks through the training examples: its argument `blocks`.

    Examples are processed in blocks of equal shape, so that one compiled program serves them all.
    Under `jax.jit` and `jax.vmap` there can be no `journal` or `report`, and padding is not cut.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> blocks = attribution.Blocks(size=1, report=lambda done, total: print(done, "of", total))
        >>> scores = attribution.self_influence(loss, jnp.zeros(2), train, blocks=blocks)
        1 of 2
        2 of 2
    """

    size: int = 64
    """Examples in a block; rounded up to a multiple of the number of devices."""
    devices: Sequence[Any] | None = None
    """JAX devices to spread a block over; the default one if None."""
    journal: str | os.PathLike[str] | None = None
    """Folder that keeps finished blocks, for resuming; None keeps nothing."""
    report: Callable[[int, int], None] | None = None
    """Called after each block with the number of finished examples and of all."""
    padding: Padding | None = None
    """How the examples were padded; None leaves them as they are."""

    def __post_init__(self):
        if self.size < 1:
            raise ValueError(f"`size` of a block must be at least 1, got {self.size}.")

    def map(
        self, function: Callable[..., Any], examples: Any, *shared: Any, label: str = ""
    ) -> np.ndarray:
        """Applies a jitted function to all examples, block by block.

        Args:
            function: ``function(block, *shared)`` -> array [block size, ...].
            examples: pytree with leading axis [N, ...].
            shared: further pytrees, the same for all blocks, such as parameters.
            label: what is computed; part of the journal's fingerprint.

        Returns:
            [N, ...] results, on the host unless they are traced.
        """
        total = count(examples)
        size, place, keep = self._layout()
        shared = jax.tree.map(keep, shared)
        if is_traced((examples, shared)):
            return self._map_traced(function, examples, shared)
        folder = self._open_journal(label, (examples, shared), size)
        order, cut = np.arange(total), None
        if self.padding is not None:
            order, cut = _by_length(self.padding, examples)
        parts = []
        for start in range(0, total, size):
            path = None if folder is None else folder / f"{start:09d}.npy"
            if path is not None and path.exists():
                parts.append(np.load(path, allow_pickle=False))
            else:
                rows = order[np.minimum(np.arange(start, start + size), total - 1)]
                block = jax.tree.map(lambda leaf, rows=rows: leaf[rows], examples)
                if cut is not None:
                    block = cut(block, int(rows[-1]))  # the longest one
                result = function(jax.tree.map(place, block), *shared)
                if is_traced(result):  # though no argument is, as when a loss closes over a tracer
                    return self._map_traced(function, examples, shared)
                part = np.asarray(result)[: total - start]
                if path is not None:
                    with whole_file.draft(path) as draft, draft.open("wb") as file:
                        np.save(file, part, allow_pickle=False)
                parts.append(part)
            if self.report is not None:
                self.report(min(start + size, total), total)
        results = np.concatenate(parts)
        if cut is not None:
            results[order] = results.copy()
        return results

    def _map_traced(self, function: Callable[..., Any], examples: Any, shared: Any) -> Any:
        """`map` as one loop of JAX, whose program does not grow with the number of blocks."""
        if self.journal is not None or self.report is not None:
            raise ValueError(
                "`blocks` can have no `journal` or `report` under `jax.jit` or `jax.vmap`, where "
                "no block reaches the host; leave them out, or make the call outside."
            )
        total = count(examples)
        size, place, _ = replace(self, size=min(self.size, total))._layout()
        results = jax.lax.map(
            lambda block: function(jax.tree.map(place, block), *shared), _fill(examples, size)
        )
        return jax.lax.collapse(results, 0, 2)[:total]

    def _layout(self):
        """The block size, and two functions that put a block's leaf and a shared leaf on devices.

        A block is split among the devices, so its size is rounded up to a multiple of their number.
        Shared leaves are copied to all.
        """
        if self.devices is None:
            return self.size, jnp.asarray, jnp.asarray
        mesh = jax.sharding.Mesh(
            np.asarray(self.devices), ("example",), axis_types=(jax.sharding.AxisType.Auto,)
        )
        spread = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("example"))
        replicated = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec())
        number = len(self.devices)
        return (
            -(-self.size // number) * number,
            lambda leaf: _put(leaf, spread),
            lambda leaf: _put(leaf, replicated),
        )

    def _open_journal(self, label: str, inputs: Any, size: int) -> Path | None:
        """Makes or reopens the folder of finished blocks; None if no journal is kept.

        The folder holds a fingerprint of the label, the inputs and the block shapes, so that the
        blocks of another computation are refused.
        """
        if self.journal is None:
            return None
        folder = Path(self.journal)
        widths = "" if self.padding is None else f" {self.padding.widths}"
        expected = fingerprint(inputs, f"{label} {size}{widths}")
        fingerprint_file = folder / "fingerprint"
        if fingerprint_file.exists() and fingerprint_file.read_text() != expected:
            raise ValueError(
                f"`journal` must be that of the same computation, got {folder} of another one; "
                "choose another folder or remove it."
            )
        folder.mkdir(parents=True, exist_ok=True)
        whole_file.write_text(fingerprint_file, expected)
        return folder


def with_subjournal(blocks: Blocks | None, number: int) -> Blocks | None:
    """Gives one of several passes a numbered subfolder, since a journal holds one computation."""
    if blocks is None or blocks.journal is None:
        return blocks
    return replace(blocks, journal=Path(blocks.journal) / f"{number:04d}")


def describe(function: Callable) -> str:
    """Identifies a function in a journal, across processes: its name, or an object's repr."""
    name = getattr(function, "__qualname__", None)
    return repr(function) if name is None else f"{function.__module__}.{name}"


def count(examples: Any) -> int:
    """The number N of examples in a pytree of leaves [N, ...].

    Raises:
        ValueError: if there is none, leaves differ in it, or one holds text or objects.
    """
    for path, leaf in jax.tree.leaves_with_path(examples):
        if isinstance(leaf, str | bytes) or getattr(leaf, "dtype", np.dtype(float)).kind in "OSUM":
            raise ValueError(
                f"`examples` must be numbers, got text at {jax.tree_util.keystr(path)}; leave it "
                "out, or encode it as `loss` reads it."
            )
    sizes = {np.shape(leaf)[:1] for leaf in jax.tree.leaves(examples)}
    if len(sizes) != 1 or sizes <= {(), (0,)}:
        raise ValueError(
            "`examples` must be arrays that share a leading axis of at least one example, got "
            f"leading axes {sorted(sizes)}."
        )
    ((number,),) = sizes
    return number


def take(examples: Any, start: int, size: int) -> Any:
    """Examples start ... start + size - 1, the last one repeated where there are fewer."""
    rows = np.minimum(np.arange(start, start + size), count(examples) - 1)
    return jax.tree.map(lambda leaf: leaf[rows], examples)


def stack(examples: Any, size: int) -> tuple[Any, jax.Array]:
    """All blocks at once, for a scan: leaves [blocks, size, ...] and weights [blocks, size].

    The weight of an example is 1 / N, that of a repetition 0.
    """
    total = count(examples)
    size = min(size, total)
    number = -(-total // size)
    weights = (np.arange(number * size) < total) / total
    return _fill(examples, size), jnp.asarray(weights, jnp.result_type(float)).reshape(number, size)


def fingerprint(tree: Any, label: str = "") -> str:
    """Hexadecimal digits that change with the label and every number of a tree."""
    digest = hashlib.sha256(label.encode())
    digest.update(str(jax.tree.structure(tree)).encode())
    for leaf in jax.tree.leaves(tree):
        is_key = jnp.issubdtype(jnp.result_type(leaf), jax.dtypes.prng_key)
        array = np.asarray(jax.random.key_data(leaf) if is_key else leaf)
        digest.update(f"{array.dtype}{array.shape}".encode() + array.tobytes())
    return digest.hexdigest()


def _fill(examples: Any, size: int) -> Any:
    """The examples as leaves [blocks, size, ...]; the last one is repeated to fill its block."""
    total = count(examples)
    number = -(-total // size)
    rows = np.minimum(np.arange(number * size), total - 1).reshape(number, size)
    return jax.tree.map(
        lambda leaf: leaf[rows] if is_traced(leaf) else jnp.asarray(np.asarray(leaf)[rows]),
        examples,
    )


def _put(leaf: Any, sharding: jax.sharding.Sharding) -> jax.Array:
    """Puts an array on devices; of a traced one, tells the compiler where it belongs."""
    if is_traced(leaf):
        return jax.lax.with_sharding_constraint(leaf, sharding)
    return jax.device_put(leaf, sharding)


def _by_length(padding: Padding, examples: Any) -> tuple[np.ndarray, Callable[[Any, int], Any]]:
    """The examples by rising length, and ``cut(block, row of its longest example)``."""
    lengths = np.asarray(padding.lengths(examples))

    def cut(block, longest):
        width = next((allowed for allowed in padding.widths if allowed >= lengths[longest]), None)
        return block if width is None else padding.cut(block, width)

    return np.argsort(lengths, kind="stable"), cut
