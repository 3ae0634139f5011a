"""Whether a measured 1s is that of a material."""

from gossamer.physics.excitons import find
from gossamer.physics.excitons.measured._landmarks import doubt_material


def test_warm_and_thick_samples_lie_lower_but_none_lies_as_much_higher():
    assert doubt_material(find("MoS2/SiO2"), 1940 - 140) is None
    assert "near that of WS2" in doubt_material(find("MoS2/SiO2"), 1940 + 140)
