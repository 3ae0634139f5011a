"""The index: sketches of the gradients of all training texts, in a folder that is reused.

A sketch is whitened in two stages, both fitted to a random sample of the training texts.

1. The projections of `_sketches` whiten each layer by K-FAC.
2. K-FAC takes the tokens of a text, and the layers, for independent.  They are not, so a few
   directions still hold much of every sketch.  These principal directions, with second moments s,
   are each scaled by (1 + s / damping)^(-1/2).

The inner product of two such sketches is then, up to a constant factor, g^T H^-1 g' for their
gradients g and g' and a damped Gauss-Newton matrix H.

The folder has these files.  Each is written atomically, and one that is missing or damaged is made
again, so an interrupted call resumes.

    basis.safetensors    "LAYER/P" and "LAYER/R" of stage 1, "directions" of stage 2
    000000000.npy, ...   parts, named by their first text, with a record for each text: the int8
                         "codes" of its sketch, their "scale", the sketch's "norm", the log "odds"

References:
    S. Park et al., "TRAK: Attributing Model Behavior at Scale", 2023, arXiv:2303.14186.
"""

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import safetensors
import safetensors.numpy

from ...core.attribution.blocks import fingerprint
from ...core.files import cache_entries, cache_kinds, locks, whole_file
from ...core.kernels import blas
from ..hub.bert import PretrainedClassifier
from . import _sketches
from ._sketches import Labels

FORMAT = "gossamer-index-1"
TEXTS_PER_PART = 256  # bounds the memory: one part is read or made at a time
_MAX_SAMPLE_TEXTS = 768  # bounds the memory too: the sample's sketches are all held in float32
_MIN_EIGENVALUE = 1e-6  # times the mean eigenvalue; a sample of low rank would divide by zero
_MAX_CODE = 127  # of int8
_MIN_SCALE = 1e-30  # a sketch of zeros would divide by zero


class Recipe(NamedTuple):
    """The sizes and dampings of an index.

    The defaults are our choice, and those with which docs/experiments/language.md measures the
    index.  The name of an index's folder depends on the `repr` of its recipe: renaming this class
    or a field would make all stored indexes outdated.
    """

    size: int  # k: a layer's sketch has k x k numbers
    factor_damping: float = 3.0  # of stage 1, times the mean eigenvalue of a Kronecker factor
    directions: int = 128  # number of principal directions that stage 2 scales down
    damping: float = 1.0  # of stage 2, times the mean squared norm of a sketch
    sample: int = 16_384  # tokens in the sample to which both stages are fitted


class Index(NamedTuple):
    """An open index of N training texts; their sketches, of D numbers each, stay on disk."""

    projections: _sketches.LayerPairs  # P and R of each dense layer
    directions: np.ndarray  # U [r, D]: principal directions, row i of length sqrt(1 - its scale)
    parts: list[Path]  # the files of the sketches, in the order of the texts
    norms: np.ndarray  # [N] of the whitened sketches
    log_odds: np.ndarray  # [N] of each text's label

    def whiten(self, sketches: np.ndarray) -> np.ndarray:
        """Scales down the principal directions of sketches [..., D]: x - U^T U x, stage 2."""
        return sketches - sketches @ self.directions.T @ self.directions

    def products(self, queries: np.ndarray) -> np.ndarray:
        """Computes inner products [Q, N] of whitened sketches [Q, D] with all stored sketches."""
        products = []
        for part in map(_read_part, self.parts):
            if len(queries) == 1:  # einsum converts the codes to float in small pieces
                unscaled = np.einsum("qd,nd->qn", queries, part["codes"])
            else:
                unscaled = queries @ part["codes"].astype(np.float32).T
            products.append(unscaled * part["scale"])
        return np.hstack(products)


def open_index(
    root: Path,
    owner: str,
    model: PretrainedClassifier,
    texts: Sequence[np.ndarray],
    labels: Labels,
    recipe: Recipe,
    report: Callable[[int, str], None],
) -> Index:
    """Opens the index of some training texts, after making the files that it lacks.

    Args:
        root: the folder of all indexes.
        owner: identifies the model and the table, by name.  An owner has one index: if its weights,
            texts or labels have changed, the outdated one is removed.
        model: the classifier.
        texts: the token ids of each training text.
        labels: the class of each training text.
        recipe: sizes and dampings.
        report: called with the number of finished texts and a remark, only if there is work to do.
    """
    contents = (
        model.params,
        np.concatenate(texts),
        np.vstack([[*map(len, texts)], np.transpose(labels)]),
    )
    settings = f"{FORMAT} {recipe} {model.network!r} {TEXTS_PER_PART}"
    prefix = f"index-{hashlib.sha256(ascii(owner).encode()).hexdigest():.16}"
    folder = root / f"{prefix}-{fingerprint(contents, settings):.16}"
    for outdated in set(root.glob(f"{prefix}-{16 * '[0-9a-f]'}")) - {folder}:
        report(0, "model or texts have changed")
        cache_entries.remove(outdated, cache_kinds.INDEXES)
    if not cache_entries.is_entry(folder, cache_kinds.INDEXES):  # which may be read-only
        cache_entries.claim(folder, cache_kinds.INDEXES)

    basis_file = folder / "basis.safetensors"
    parts = {start: folder / f"{start:09d}.npy" for start in range(0, len(texts), TEXTS_PER_PART)}
    with locks.one_at_a_time(folder, "makes the same index"):
        if not _is_readable(basis_file, safetensors.numpy.load_file):
            report(0, "measuring the curvature")
            for path in parts.values():  # sketches are of no use without their own basis
                path.unlink(missing_ok=True)
            basis = jax.tree.map(np.ascontiguousarray, _fit_basis(model, texts, labels, recipe))
            whole_file.write_bytes(basis_file, safetensors.numpy.save(basis, {"format": FORMAT}))

        basis = safetensors.numpy.load_file(basis_file)
        directions = basis.pop("directions")
        layers = {name.rpartition("/")[0] for name in basis}
        projections = {layer: (basis[f"{layer}/P"], basis[f"{layer}/R"]) for layer in layers}
        index = Index(
            jax.device_put(projections), directions, [*parts.values()], np.zeros(0), np.zeros(0)
        )

        norms, log_odds = np.empty((2, len(texts)), np.float32)
        for start, path in parts.items():
            rows = slice(start, min(start + TEXTS_PER_PART, len(texts)))
            if not _is_readable(path, _read_part):
                with whole_file.draft(path) as draft, draft.open("wb") as file:
                    np.save(file, _make_part(model, index, texts[rows], labels[rows]))
                report(rows.stop, "")
            part = _read_part(path)
            norms[rows], log_odds[rows] = part["norm"], part["odds"]
    return index._replace(norms=norms, log_odds=log_odds)


@blas.single_threaded()  # a small product for each text, between calls of XLA
def sketch(
    model: PretrainedClassifier,
    projections: _sketches.LayerPairs,
    texts: Sequence[np.ndarray],
    labels: Labels,
) -> tuple[np.ndarray, np.ndarray]:
    """Returns texts' sketches [N, D], before `Index.whiten`, and their labels' log odds [N].

    Raises:
        FloatingPointError: if a sketch is not finite.
    """
    size = sum(p.shape[1] * r.shape[1] for p, r in projections.values())
    sketches = np.empty((len(texts), size), np.float32)
    log_odds = np.empty(len(texts), np.float32)
    for row, factors in _sketches.factorize(model, projections, texts, labels):
        sketches[row], log_odds[row] = factors.sketch(), factors.log_odds
    _sketches.check_finite(model, sketches)
    return sketches, log_odds


def _fit_basis(
    model: PretrainedClassifier, texts: Sequence[np.ndarray], labels: Labels, recipe: Recipe
) -> dict[str, np.ndarray]:
    """Fits both stages of whitening to a sample; returns the tensors of basis.safetensors."""
    shuffled = np.random.default_rng(0).permutation(len(texts)).tolist()
    sample_size = np.searchsorted(np.cumsum([len(texts[row]) for row in shuffled]), recipe.sample)
    # The sketches of n texts span at most n directions, so long texts need more tokens.
    rows = shuffled[: np.clip(sample_size, recipe.directions, _MAX_SAMPLE_TEXTS)]
    sample = [texts[row] for row in rows], np.asarray(labels)[rows]

    projections = _sketches.fit_projections(
        model, *sample, size=recipe.size, damping=recipe.factor_damping
    )
    sketches, _ = sketch(model, jax.device_put(projections), *sample)
    basis = {"directions": _principal_directions(sketches, len(texts), recipe)}
    for layer, pair in projections.items():
        basis[f"{layer}/P"], basis[f"{layer}/R"] = pair
    return basis


def _principal_directions(sketches: np.ndarray, num_texts: int, recipe: Recipe) -> np.ndarray:
    """Finds `Index.directions` [r, D] from the sketches X [n, D] of a sample of `num_texts`."""
    # X^T X is too large to decompose.  An eigenvector v of the n x n Gram matrix X X^T, with the
    # eigenvalue e, gives the unit eigenvector X^T v / sqrt(e) of X^T X.
    eigenvalues, eigenvectors = np.linalg.eigh((sketches @ sketches.T).astype(np.float64))
    mean_square = eigenvalues.mean() or 1.0  # the mean squared norm of a sketch
    largest = slice(None, -recipe.directions - 1, -1)  # eigh sorts in rising order
    eigenvalues = np.maximum(eigenvalues[largest], _MIN_EIGENVALUE * mean_square)

    second_moments = eigenvalues * num_texts / len(sketches)  # extrapolated to all texts
    scales = (1 + second_moments / (recipe.damping * mean_square)) ** -0.5
    # x - U^T U x scales a direction by `scales` if its row of U has the length sqrt(1 - scales).
    coefficients = eigenvectors[:, largest] * np.sqrt((1 - scales) / eigenvalues)
    return coefficients.T.astype(np.float32) @ sketches


def _make_part(
    model: PretrainedClassifier, index: Index, texts: Sequence[np.ndarray], labels: Labels
) -> np.ndarray:
    """Makes the records of some training texts: their whitened sketches, quantized to int8."""
    sketches, log_odds = sketch(model, index.projections, texts, labels)
    sketches = index.whiten(sketches)
    fields = [(name, "<f4") for name in ("scale", "norm", "odds")]
    part = np.empty(len(texts), [*fields, ("codes", "i1", sketches.shape[1:])])
    part["odds"] = log_odds
    part["norm"] = np.sqrt(np.vecdot(sketches, sketches))
    part["scale"] = np.maximum(np.abs(sketches).max(1) / _MAX_CODE, _MIN_SCALE)
    sketches /= part["scale"][:, None]  # in place: the sketches of a part may take 300 MB
    part["codes"] = np.rint(sketches, out=sketches)
    return part


def _read_part(path: Path) -> np.ndarray:
    """Maps the records of a part into memory."""
    return np.asarray(np.load(path, mmap_mode="r"))


def _is_readable(path: Path, read: Callable[[Path], object]) -> bool:
    """Tells whether a file exists and is complete enough for `read` to open it."""
    try:
        read(path)
    except (FileNotFoundError, EOFError, ValueError, safetensors.SafetensorError):
        return False
    return True
