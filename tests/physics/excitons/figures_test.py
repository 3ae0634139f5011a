"""Every figure draws what the study holds."""

import io

import pytest

from gossamer.physics.excitons import figures

DRAWINGS = {
    figures.draw_maps: 8,  # four maps and their color bars
    figures.draw_levels: 4,
    figures.draw_spectra: 2,
    figures.draw_waves: 9,
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("draw", DRAWINGS)
def test_figures(float64, exciton_study, draw):
    figure = draw(exciton_study)
    assert len(figure.axes) == DRAWINGS[draw]
    figure.savefig(io.BytesIO(), dpi=20)
