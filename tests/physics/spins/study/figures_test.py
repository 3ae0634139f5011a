"""Every figure draws what the study holds."""

import io

import pytest

from gossamer.physics.spins.study import figures

DRAWINGS = {
    figures.draw_curie: 2,
    figures.draw_binder: 2,
    figures.draw_order: 3,
    figures.draw_loops: 3,
    figures.draw_textures: 12,  # eight layers in rows of three, each with the key's column
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("draw", DRAWINGS)
def test_figures(spin_parts, draw):
    figure = draw(spin_parts)
    assert len(figure.axes) == DRAWINGS[draw]
    figure.savefig(io.BytesIO(), dpi=20)


@pytest.mark.slow
@pytest.mark.parametrize("draw", DRAWINGS)
def test_figures_of_nothing(draw):
    """A study whose parts are yet to come: warnings would be errors here."""
    draw({}).savefig(io.BytesIO(), dpi=20)


@pytest.mark.slow
def test_laws_start_from_the_same_monolayer(spin_parts):
    lines = figures.draw_curie(spin_parts).axes[1].lines
    assert [list(line.get_xdata()) for line in lines] == [[1, 2], [1, 2]]
    assert list(lines[1].get_ydata()) == [3.6, 1.8]


@pytest.mark.slow
def test_a_moment_that_varies_has_its_panel_and_the_curve_without_it(spin_parts):
    thin = {"moment": 0.5, "weight": 0.25}
    parts = {name: dict(part) for name, part in spin_parts.items()}
    for name, part in parts.items():
        if name.startswith("curie-"):
            part |= thin if part["layers"] > 1 else {"moment": 1.0, "weight": 1.0}
    left, _, right = figures.draw_curie(parts).axes
    dashed = [line for line in left.lines if line.get_linestyle() == "--"]
    assert [list(line.get_ydata()) for line in dashed] == [[320, 1400], [320, 1240], []]
    assert list(right.lines[0].get_ydata()) == [1.0, 0.5]
