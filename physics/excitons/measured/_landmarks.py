"""Where the lines of the known monolayers lie, roughly: for finding and naming them, never fitted.

1s is that of the sets in hBN; it hardly depends on the surroundings, which lower gap and binding
alike.  The distances of B are those of the maxima of absorption at room temperature.

References:
    C. Hsu et al., "Thickness-Dependent Refractive Index of 1L, 2L, and 3L MoS2, MoSe2, WS2, and
        WSe2", Advanced Optical Materials 7, 1900239, 2019.
"""

from typing import NamedTuple

from ..materials import Material


class Landmarks(NamedTuple):
    """Lines of a monolayer, in meV."""

    ground: float  # photon energy of 1s of the A exciton
    splitting: float  # from there to the B exciton


# meV from the known 1s, which is that of a cold monolayer. Room temperature lowers it by up to 90,
# further layers by 40, and the surroundings move it by 30.
_FAR_BELOW, _FAR_ABOVE = 160.0, 100.0
_KNOWN = {
    "WSe2": Landmarks(1729.0, 430.0),
    "WS2": Landmarks(2059.0, 390.0),
    "MoS2": Landmarks(1940.0, 150.0),
    "MoSe2": Landmarks(1642.0, 200.0),
    "MoTe2": Landmarks(1175.0, 260.0),  # B is not checked against a source
}


def find_landmarks(material: Material) -> Landmarks | None:
    """Finds the landmarks of the formula that begins a material's name; None if unknown."""
    return _KNOWN.get(material.name.partition("/")[0])


def doubt_material(material: Material, ground: float) -> str | None:
    """Returns a note if a measured 1s in meV is not the material's; it names one that fits."""
    landmarks = find_landmarks(material)
    if landmarks is None or _fits(landmarks, ground):
        return None
    nearest = min(_KNOWN, key=lambda formula: abs(_KNOWN[formula].ground - ground))
    fits = _fits(_KNOWN[nearest], ground)
    distance, formula = abs(ground - landmarks.ground), material.name.partition("/")[0]
    return (
        f"the material does not fit: 1s at {ground:.0f} meV lies {distance:.0f} meV from that of "
        f"{formula}{f', and near that of {nearest}' * fits}; check `--material`"
    )


def _fits(landmarks: Landmarks, ground: float) -> bool:
    return -_FAR_BELOW < ground - landmarks.ground < _FAR_ABOVE
