"""The cubic crystals that VAMPIRE builds itself, where its file `input` names no unit cell file."""

import itertools

import numpy as np

from ..crystal import Bond
from .parsing import Sites, number
from .vampire_materials import cell_size

STRUCTURE = "create:crystal-structure"
PRIMITIVE = {  # lattice vectors, in edges of the cube
    "sc": np.eye(3),
    "bcc": 0.5 - np.eye(3),
    "fcc": (1 - np.eye(3)) / 2,
}
REFUSED = ("create:crystal-sublattice-materials", "create:single-spin")
NEAREST = ("nearest-neighbour", "shell")  # functions that leave the first neighbors as they are


def build(settings: dict[str, str], remarks: list[str]) -> tuple[Sites, list[Bond]]:
    """The primitive cell of the sc, bcc or fcc crystal that a file `input` asks for.

    Returns its one site, and the bonds to its nearest neighbors with unit matrices, which the
    material's exchange multiplies.
    """
    name = settings.get(STRUCTURE, "sc").lower()
    if name not in PRIMITIVE:
        raise ValueError(
            f"its `{STRUCTURE}` is {name:.40}, but of built-in crystals {', '.join(PRIMITIVE)} are "
            "read; give a unit cell file."
        )
    for key, value in settings.items():
        if _changes_pairs(key, value.lower()):
            raise ValueError(
                f"it has `{key:.60}`, but built-in crystals are read with one material and nearest "
                "neighbors; give a unit cell file."
            )
    if not all(f"create:periodic-boundaries-{axis}" in settings for axis in "xyz"):
        remarks.append("the shape and size of its sample are left out: the crystal is endless.")
    vectors = PRIMITIVE[name]
    # In all three lattices the nearest neighbors are as far as a primitive vector is long.
    pairs = [
        Bond(0, 0, (i, j, k), np.eye(3))
        for i, j, k in itertools.product((-1, 0, 1), repeat=3)
        if np.isclose(np.linalg.norm((i, j, k) @ vectors), np.linalg.norm(vectors[0]))
    ]
    return Sites(vectors * cell_size(settings), np.zeros((1, 3)), np.zeros((1, 3, 3))), pairs


def _changes_pairs(key: str, value: str) -> bool:
    if key == "exchange:interaction-range":
        return number(value) != 1
    if key == "exchange:function":
        return value not in NEAREST
    return key in REFUSED or "nn-cutoff-range" in key or "interaction-cutoff-range" in key
