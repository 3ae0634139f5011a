"""Pictures of spins: what colors mean, and where they are."""

import numpy as np
import pytest

from gossamer.physics.spins import Lattice, draw_spins
from gossamer.physics.spins.observables.configurations import locate_sites
from gossamer.physics.spins.study.textures import to_colors


def test_colors_are_directions():
    x, y = np.cos(np.radians([0, 120, 240])), np.sin(np.radians([0, 120, 240]))
    colors = to_colors(np.array([[0, 0, *x], [0, 0, *y], [1, -1, 0, 0, 0]]))
    np.testing.assert_allclose(colors[:2], [[1, 1, 1], [0, 0, 0]])
    np.testing.assert_allclose(colors[2:], 0.25 + 0.75 * np.eye(3), atol=1e-9)


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize("kind", ["triangular", "honeycomb", "square"])
@pytest.mark.parametrize("periodic", [True, False])
def test_each_site_has_its_color_at_its_place_and_an_equal_share(kind, periodic):
    lattice = Lattice(kind, (12, 12), 3, "AB", (periodic, periodic, False), constant=0.5)
    spins = np.random.default_rng(0).normal(size=(3, *lattice.shape)).astype(np.float32)
    spins /= np.linalg.norm(spins, axis=0)
    panels = draw_spins(lattice, spins).axes[:3]
    assert [panel.get_title() for panel in panels] == [f"layer {n} of 3" for n in (1, 2, 3)]
    for layer, panel in enumerate(panels):
        (picture,) = panel.images
        image = np.asarray(picture.get_array())
        left, right, bottom, top = picture.get_extent()
        here = lattice.layer_index == layer
        x, y, _ = locate_sites(lattice)[:, here].reshape(3, -1)
        column = (image.shape[1] - 1) * (x - left) / (right - left)
        row = (image.shape[0] - 1) * (y - bottom) / (top - bottom)
        colors = to_colors(np.asarray(spins)[:, here].reshape(3, -1))
        np.testing.assert_array_equal(
            image[np.rint(row).astype(int), np.rint(column).astype(int)], colors
        )
        shown, counts = np.unique(image.reshape(-1, 3), axis=0, return_counts=True)
        white = np.all(shown == 1, axis=1)
        assert np.sum(~white) == lattice.num_sites / 3
        inside = np.median(counts[~white]) * (right - left) * (top - bottom) / image[..., 0].size
        area = lattice.constant**2 * (1 if kind == "square" else np.sqrt(0.75))
        assert inside == pytest.approx(area / (2 if kind == "honeycomb" else 1), rel=0.03)
