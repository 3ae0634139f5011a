"""Pictures of spins: each site a tile at its place in the crystal, in the color of its direction.

Colors are a sphere: white points up along z, black down, and hues are directions in the plane.  The
color of a mean of directions is the mean of their colors, so that noise of single spins does not
hide a domain.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from scipy.spatial import KDTree

from ...panels import INK, make_panels
from ..model.lattice import Lattice
from ..observables.configurations import as_vectors, locate_sites, write_spins
from .study import Part

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_CHANNELS = np.radians([0.0, 120.0, 240.0])  # directions in the plane of red, green and blue
_COLUMNS = 3
_PIXELS = 480  # along each side of a panel


class Picture(NamedTuple):
    """A configuration to draw."""

    lattice: Lattice
    spins: Any  # [components, colors, depth, rows, cells]
    title: str = ""


def list_pictures(parts: dict[str, Part]) -> dict[str, Picture]:
    """The configurations of a study, by names such as axis-156K."""
    pictures = {}
    for kind, title in (("axis", "easy axis, "), ("plane", "easy plane, "), ("film", "")):
        part = parts.get(f"quench-{kind}", {"pictures": []})
        for stored in part["pictures"]:
            lattice, temperature = Lattice(**part["lattice"]), f"{stored['temperature']:.3g}"
            picture = Picture(lattice, stored["spins"], f"{title}{temperature} K")
            pictures[f"{kind}-{temperature}K"] = picture
    return pictures


def write_pictures(parts: dict[str, Part], folder: Path, formats: Sequence[str]) -> None:
    """Writes the configurations of a study as ``NAME.FORMAT``; see `write_spins`."""
    folder.mkdir(exist_ok=True)
    for name, picture in list_pictures(parts).items():
        for ending in formats:
            write_spins(folder / f"{name}.{ending}", picture.lattice, picture.spins)


def draw_spins(lattice: Lattice, spins: Any, title: str = "") -> "Figure":
    """Draws each layer of a configuration: up is white, down black, and hues lie in the plane.

    Args:
        lattice: of the model.
        spins: ``[components, colors, depth, rows, cells]``, as in the `State` of a sampler.
        title: of all layers.

    Example:
        >>> from gossamer.physics.spins import Lattice, draw_spins
        >>> lattice = Lattice("triangular", (6, 6))
        >>> spins = np.random.default_rng(0).choice([-1.0, 1.0], (1, *lattice.shape))
        >>> draw_spins(lattice, spins).savefig("spins.png")
    """
    return draw_pictures([Picture(lattice, spins, title)])


def draw_pictures(pictures: Sequence[Picture]) -> "Figure":
    """Each layer of each configuration, three in a row, beside the key of the colors."""
    layers = [(picture, layer) for picture in pictures for layer in range(picture.lattice.layers)]
    columns = min(max(len(layers), 1), _COLUMNS)
    rows = max(-(-len(layers) // columns), 1)
    figure, grid = make_panels(
        (3.2 * columns + 1.2, 3.0 * rows), rows, columns + 1,
        width_ratios=(*[1] * columns, 0.35), squeeze=False,
    )  # fmt: skip
    for panel in grid.flat:
        panel.axis("off")
    _draw_key(grid[0, -1])
    for panel, (picture, layer) in zip(grid[:, :-1].flat, layers, strict=False):
        _draw_layer(panel, picture, layer)
    return figure


def to_colors(vectors: np.ndarray) -> np.ndarray:
    """Red, green and blue ``[..., 3]`` of directions ``[3, ...]``."""
    x, y, z = vectors[..., None]
    return np.clip(0.5 * (1 + z + x * np.cos(_CHANNELS) + y * np.sin(_CHANNELS)), 0, 1)


def _draw_layer(panel: Any, picture: Picture, layer: int) -> None:
    """Colors each pixel as the site next to it."""
    lattice = picture.lattice
    here = lattice.layer_index == layer
    centers = locate_sites(lattice)[:2, here].reshape(2, -1).T
    vectors = as_vectors(lattice, picture.spins)[:, here].reshape(3, -1)
    shades = np.vstack([to_colors(vectors), [1, 1, 1]])  # the last one beyond the edge of a flake
    reach = 0.71 * lattice.constant  # from a site to the farthest corner of its tile
    (left, bottom), (right, top) = centers.min(0) - reach / 2, centers.max(0) + reach / 2
    x, y = np.linspace(left, right, _PIXELS), np.linspace(bottom, top, _PIXELS)
    pixels = np.stack(np.meshgrid(x, y), -1)
    _, nearest = KDTree(centers).query(pixels, distance_upper_bound=reach)
    panel.imshow(
        shades[nearest], origin="lower", extent=(left, right, bottom, top), interpolation="nearest"
    )
    panel.axis("on")
    names = [picture.title] if picture.title else []
    if lattice.layers > 1:
        names.append(f"layer {layer + 1} of {lattice.layers}")
    panel.set_title(", ".join(names), fontsize=9, color=INK)
    panel.tick_params(labelsize=7)
    panel.set_xlabel("x (nm)", fontsize=8)
    panel.set_ylabel("y (nm)", fontsize=8)
    panel.spines[:].set_visible(False)


def _draw_key(panel: Any) -> None:
    """Draws the color key: the upper and lower half of the sphere of directions, as two disks.

    Both are seen from above, so that x and y point the same way in each.
    """
    y, x = np.mgrid[1:-1:101j, -1:1:101j]
    square = x**2 + y**2
    height = np.sqrt(np.maximum(1 - square, 0))
    style = {"ha": "center", "va": "center", "fontsize": 8, "color": INK}
    for sign, middle, name in ((1, 0.0, "up, $S_z > 0$"), (-1, -2.8, "down, $S_z < 0$")):
        image = to_colors(np.stack([x, y, sign * height]))
        # White outside the disk.
        image[square > 1] = 1
        panel.imshow(image, extent=(-1, 1, middle - 1, middle + 1))
        panel.text(0, middle - 1.25, name, **style)
    panel.text(1.3, 0, "$S_x$", **style)
    panel.text(0, 1.25, "$S_y$", **style)
    panel.set(xlim=(-1.1, 1.6), ylim=(-4.2, 1.5))
