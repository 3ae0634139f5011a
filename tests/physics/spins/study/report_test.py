"""The page is whole, holds its figures, and escapes what it is given."""

import base64
import dataclasses
import re

import pytest

from gossamer.physics.spins.model.materials import find
from gossamer.physics.spins.study import report
from gossamer.physics.spins.study.study import Settings


@pytest.mark.release
def test_figures_and_page(tmp_path, spin_parts):
    page = report.write_figures(find("VSe2"), Settings(), spin_parts, tmp_path, "gossamer spins")
    text = page.read_text()
    for name in report.FIGURES:
        image = (tmp_path / f"{name}.png").read_bytes()
        assert base64.b64encode(image).decode() in text
    assert "320 ± 2 K</strong> of 1 to <strong>350 ± 2 K" in text
    assert "a &lt;note&gt;" in text
    assert not re.findall("https?:", text)
    assert not re.findall(r"\$\w", text)
    assert not list(tmp_path.glob("*.part"))


def test_names_are_escaped(spin_parts):
    magnet = dataclasses.replace(find("VSe2"), name="<b>", source="<i>")
    images = dict.fromkeys(report.FIGURES, b"")
    text = report.render_page(magnet, Settings(), spin_parts, images, "<u>")
    assert "&lt;b&gt;" in text
    assert not any(tag in text for tag in ("<b>", "<i>", "<u>"))


def test_a_moment_that_depends_on_thickness_is_told(spin_parts):
    thin = dataclasses.replace(find("VSe2"), bulk_moment=0.0, magnetic_layers=3)
    images = dict.fromkeys(report.FIGURES, b"")
    told = [
        report.render_page(each, Settings(), spin_parts, images, "")
        for each in (find("VSe2"), thin)
    ]
    assert ["The moment depends on thickness" in text for text in told] == [False, True]
    assert "1 &mu;<sub>B</sub> up to 3 layers, bulk 0 &mu;<sub>B</sub>" in told[1]
