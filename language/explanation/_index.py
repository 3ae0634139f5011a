"""Sketches of the gradients of all training texts, in a folder that later calls find again.

A sample of the texts gives the projections of `_sketches`.  K-FAC misses that the tokens of a text,
and the layers, agree: a few directions hold much of all sketches.  The sample gives those too, with
their second moments s, and each is scaled by (1 + s / damping)^(-1/2).  So a product of sketches
is, up to a constant, that of their gradients under the inverse of a damped Gauss-Newton matrix.

Sketches are stored in eight bits, in parts of which one is in memory at a time.  The folder's name
has a digest of weights, tokens and labels; every file is written whole, and a missing one is made.

References:
    S. Park et al., "TRAK: Attributing Model Behavior at Scale", 2023, arXiv:2303.14186.
"""

import hashlib
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import safetensors
import safetensors.numpy

from ...core.attribution.blocks import fingerprint
from ...core.files import caching, whole_file
from ..hub.bert import PretrainedClassifier
from . import _sketches

FORMAT = "gossamer-index-1"
PART = 256  # texts of a file
_MOST = 768  # texts of the sample, whose sketches are in memory together


class Recipe(NamedTuple):
    """The sizes and dampings of an index."""

    size: int  # a layer's sketch has size x size numbers
    factor_damping: float = 3.0  # relative to the mean eigenvalue of a factor
    directions: int = 128
    damping: float = 1.0  # relative to the mean square of a sketch
    sample: int = 16_384  # tokens


class Index(NamedTuple):
    """An index, of which the sketches stay on disk."""

    projections: _sketches.Sides
    directions: np.ndarray  # U [r, D]: a sketch x becomes x - U^T U x
    parts: list[Path]
    norms: np.ndarray  # [N] of the sketches
    odds: np.ndarray  # [N] log odds of the labels

    def even_out(self, sketches: np.ndarray) -> np.ndarray:
        """Sketches [..., D] with their leading directions scaled down."""
        return sketches - sketches @ self.directions.T @ self.directions

    def products(self, vectors: np.ndarray) -> np.ndarray:
        """Of vectors [Q, D] with all stored sketches, [Q, N]."""
        found = []
        for path in self.parts:
            part = _read(path)
            if len(vectors) == 1:  # which converts the codes in small pieces
                found.append(np.einsum("qd,nd->qn", vectors, part["codes"]) * part["scale"])
            else:
                found.append(vectors @ part["codes"].astype(np.float32).T * part["scale"])
        return np.hstack(found)


def open_index(
    root: Path,
    owner: str,
    model: PretrainedClassifier,
    texts: Sequence[np.ndarray],
    labels: Sequence[int],
    recipe: Recipe,
    report: Callable[[int, str], None],
) -> Index:
    """Opens an index, and first makes what it lacks.

    Args:
        root: folder of indexes.
        owner: names model and table; their index of other contents is removed.
        model: the classifier.
        texts: the ids of each training text.
        labels: the class of each.
        recipe: of the index.
        report: called with the number of finished texts and a remark, while there is work.
    """
    contents = model.params, np.concatenate(texts), np.array([[*map(len, texts)], labels])
    prefix = hashlib.sha256(ascii(owner).encode()).hexdigest()[:16]
    name = fingerprint(contents, f"{FORMAT} {recipe} {model.network!r} {PART}")[:16]
    folder = root / f"index-{prefix}-{name}"
    for outdated in set(root.glob(f"index-{prefix}-*")) - {folder}:
        report(0, "model or texts have changed")
        shutil.rmtree(outdated)
    folder.mkdir(parents=True, exist_ok=True)
    with caching.one_at_a_time(folder, "makes the same index"):
        return _complete(folder, model, texts, labels, recipe, report)


def _complete(
    folder: Path,
    model: PretrainedClassifier,
    texts: Sequence[np.ndarray],
    labels: Sequence[int],
    recipe: Recipe,
    report: Callable[[int, str], None],
) -> Index:
    """The index in a folder, after making the files that are missing or damaged."""
    parts = [folder / f"{start:09d}.npy" for start in range(0, len(texts), PART)]
    if not _is_whole(path := folder / "basis.safetensors", safetensors.numpy.load_file):
        report(0, "measuring the curvature")
        for part in parts:
            part.unlink(missing_ok=True)
        tensors = jax.tree.map(np.ascontiguousarray, _fit_basis(model, texts, labels, recipe))
        whole_file.write_bytes(path, safetensors.numpy.save(tensors, {"format": FORMAT}))
    basis = safetensors.numpy.load_file(path)
    directions = basis.pop("directions")
    sides = {key[:-2]: (basis[f"{key[:-2]}/P"], basis[f"{key[:-2]}/R"]) for key in basis}
    index = Index(jax.device_put(sides), directions, parts, np.zeros(0), np.zeros(0))
    for number, path in enumerate(parts):
        if not _is_whole(path, _read):
            rows = slice(number * PART, min((number + 1) * PART, len(texts)))
            with whole_file.draft(path) as draft, draft.open("wb") as file:
                np.save(file, _make_part(model, index, texts[rows], labels[rows]))
            report(rows.stop, "")
    norms, odds = (np.hstack([_read(x)[name].copy() for x in parts]) for name in ("norm", "odds"))
    return index._replace(norms=norms, odds=odds)


def sketch(
    model: PretrainedClassifier,
    projections: _sketches.Sides,
    texts: Sequence[np.ndarray],
    labels: Sequence[int],
) -> tuple[np.ndarray, np.ndarray]:
    """Sketches [N, D] and log odds [N]; FloatingPointError unless they are finite."""
    size = sum(p.shape[1] * r.shape[1] for p, r in projections.values())
    sketches, odds = np.empty((len(texts), size), np.float32), np.empty(len(texts), np.float32)
    for number, factors in _sketches.factorize(model, projections, texts, labels):
        sketches[number], odds[number] = factors.sketch(), factors.odds
    if not np.isfinite(sketches).all():
        raise FloatingPointError(f"{model.name}: has gradients that are not finite.")
    return sketches, odds


def _fit_basis(
    model: PretrainedClassifier, texts: Sequence[np.ndarray], labels: Sequence[int], recipe: Recipe
) -> dict[str, np.ndarray]:
    order = np.random.default_rng(0).permutation(len(texts))
    number = np.searchsorted(np.cumsum([len(texts[i]) for i in order]), recipe.sample)
    order = order[: np.clip(number, recipe.directions, _MOST)]
    sample = [texts[i] for i in order], [labels[i] for i in order]
    sides = _sketches.fit_projections(
        model, *sample, size=recipe.size, damping=recipe.factor_damping
    )
    sketches, _ = sketch(model, jax.device_put(sides), *sample)
    values, vectors = np.linalg.eigh((sketches @ sketches.T).astype(np.float64))
    typical = values.mean() or 1.0
    values = np.maximum(values[::-1][: recipe.directions], 1e-6 * typical)
    shrinking = 1 - (1 + values * len(texts) / len(order) / (recipe.damping * typical)) ** -0.5
    weights = vectors[:, ::-1][:, : len(values)] * np.sqrt(shrinking / values)
    found = {f"{key}/{side}": x for key in sides for side, x in zip("PR", sides[key], strict=True)}
    return found | {"directions": weights.T.astype(np.float32) @ sketches}


def _make_part(
    model: PretrainedClassifier, index: Index, texts: Sequence[np.ndarray], labels: Sequence[int]
) -> np.ndarray:
    sketches, odds = sketch(model, index.projections, texts, labels)
    sketches = index.even_out(sketches)
    numbers = [(name, "<f4") for name in ("scale", "norm", "odds")]
    part = np.empty(len(texts), [*numbers, ("codes", "i1", sketches.shape[1:])])
    part["odds"], part["norm"] = odds, np.sqrt(np.vecdot(sketches, sketches))
    part["scale"] = np.maximum(np.abs(sketches).max(1) / 127, 1e-30)
    sketches /= part["scale"][:, None]
    part["codes"] = np.rint(sketches, out=sketches)
    return part


def _read(path: Path) -> np.ndarray:
    return np.asarray(np.load(path, mmap_mode="r"))


def _is_whole(path: Path, read: Callable[[Path], object]) -> bool:
    try:
        read(path)
    except (FileNotFoundError, EOFError, ValueError, safetensors.SafetensorError):
        return False
    return True
