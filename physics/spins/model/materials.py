"""Material parameters of two-dimensional magnets, and their dependence on thickness.

Energies are those of `SpinModel`: bonds once, unit spins.  Tags give a set's reliability:

    illustrative   chosen so that the model has one published number; no fit to anything else
    published      couplings from the source that the set names
    user           your own

"VSe2/2H" and "VSe2/1T" are the monolayers of the Computational 2D Materials Database (C2DB), from
density functional theory (PBE).  We took the values from a third party's export of the database,
and have not checked them against C2DB itself.  Its J is for spins of length 1/2, so ours is J / 4.
K is its whole magnetic anisotropy energy per vanadium atom, E(x) - E(z): both phases have an easy
plane.  The interlayer exchange is unknown, and left at zero.

"VSe2" is illustrative.  It has the easy axis that experiments report for multilayers, K = J / 10,
and J is chosen to give the Curie temperature of 472 K that Fuh et al. computed (k Tc = 1.126 J).

Thickness enters by a law, which is our choice and no result of the paper:

    constant   K(N) = K of the monolayer
    surface    K(N) = K_bulk + (K_monolayer - K_bulk) / N, as for an anisotropy of surfaces

The moment may depend on thickness too, as that of a crystal whose magnetic phase only thin films
have.  Films of up to n layers keep the moment mu of the monolayer; in thicker ones n layers do, the
others have that of the bulk, and spins the mean of both:

    mu(N) = mu_bulk + (mu - mu_bulk) n / N,    N > n

Couplings of unit spins contain the square of the moment.  With (mu(N) / mu)^2 on all of them the
Curie temperature is that of films of constant moment times the same factor.

References:
    X. Wang et al., "Ferromagnetism in 2D Vanadium Diselenide", 2021, arXiv:2104.07937.
    H.-R. Fuh et al., "Newtype single-layer magnetic semiconductor in transition-metal
        dichalcogenides VX2 (X = S, Se and Te)", Scientific Reports 6, 32625, 2016.
    D. Torelli, T. Olsen, 2D Materials 6, 015028, 2019.
    S. Haastrup et al., 2018, and M. N. Gjerding et al., 2021, for C2DB.
"""

import dataclasses
from typing import Literal

from ...units import BOHR_MAGNETON
from .lattice import Kind, Lattice, Stacking
from .model import DEFAULT_MOMENT, SpinModel

Law = Literal["constant", "surface"]
LAWS: tuple[Law, ...] = ("constant", "surface")


@dataclasses.dataclass(frozen=True)
class Magnet:
    """The parameters of a layered magnet, from which `model` makes films of any thickness.

    Energies are in meV, for unit spins and with each bond counted once.

    Example:
        >>> from gossamer.physics.spins import Magnet
        >>> magnet = Magnet(exchange=10.0, anisotropy=1.0, bulk_anisotropy=0.0)
        >>> magnet.model(24, layers=4, law="surface").anisotropy
        0.25
    """

    exchange: float  # J, meV
    anisotropy: float  # K of the monolayer, meV
    bulk_anisotropy: float | None = None  # K of the bulk, meV; None for that of the monolayer
    interlayer: float = 0.0  # J_perp, meV
    moment: float = DEFAULT_MOMENT  # Bohr magnetons
    kind: Kind = "triangular"
    stacking: Stacking = "AA"
    constant: float = 0.33  # nm
    spacing: float = 0.61  # nm
    name: str = ""
    source: str = ""
    tag: str = "user"
    bulk_moment: float | None = None  # Bohr magnetons; None for that of the monolayer
    magnetic_layers: int = 1  # n, up to which a film has the moment of the monolayer

    def anisotropy_of(self, layers: int, law: Law = "constant") -> float:
        """K of a film, meV."""
        if law not in LAWS:
            raise ValueError(f"`law` must be one of {', '.join(LAWS)}; got {law!r}.")
        value = self.anisotropy
        if law == "surface" and self.bulk_anisotropy is not None:
            value = self.bulk_anisotropy + (self.anisotropy - self.bulk_anisotropy) / layers
        return value * self.weight_of(layers)

    def moment_of(self, layers: int) -> float:
        """The moment mu(N) of a film, Bohr magnetons."""
        if self.bulk_moment is None or layers <= self.magnetic_layers:
            return self.moment
        share = self.magnetic_layers / layers
        return self.bulk_moment + (self.moment - self.bulk_moment) * share

    def weight_of(self, layers: int) -> float:
        """The factor (mu(N) / mu)^2 of all couplings of a film."""
        return (self.moment_of(layers) / self.moment) ** 2

    def switching_field(self, layers: int = 1) -> float:
        """The field 2 |K(N)| / mu in T that reverses a single domain at 0 K; K(N) of surfaces."""
        moment = self.moment_of(layers) * BOHR_MAGNETON
        return 2 * abs(self.anisotropy_of(layers, "surface")) / moment

    def model(self, size: int, *, layers: int = 1, law: Law = "constant") -> SpinModel:
        """A film of `size x size` cells, periodic in the plane."""
        lattice = Lattice(
            self.kind,
            (size, size),
            layers,
            self.stacking,
            constant=self.constant,
            spacing=self.spacing,
        )
        weight = self.weight_of(layers)
        return SpinModel(
            lattice,
            exchange=self.exchange * weight,
            anisotropy=self.anisotropy_of(layers, law),
            interlayer=self.interlayer * weight,
            moment=self.moment_of(layers),
        )


def find(name: str) -> Magnet:
    """A bundled `Magnet` by its name: "VSe2/2H", "VSe2/1T", "CrI3", "VSe2" or "VSe2/plane".

    The first three have published monolayer couplings; the last two are illustrative.

    Example:
        >>> from gossamer.physics.spins import find
        >>> film = find("VSe2").model(24, layers=2)  # 24 x 24 cells
        >>> film.exchange, film.lattice.num_sites
        (36.1, 1152)
    """
    if name not in MAGNETS:
        raise ValueError(
            f"`material` must be one of {', '.join(MAGNETS)}; got {name!r}. "
            "`Magnet(...)` takes your own numbers."
        )
    return MAGNETS[name]


MAGNETS = {
    "VSe2": Magnet(
        exchange=36.1,
        anisotropy=3.61,
        bulk_anisotropy=0.036,
        interlayer=3.61,
        moment=1.0,
        name="VSe2",
        source="moment and monolayer Tc: Fuh et al. 2016; anisotropy and interlayer: chosen",
        tag="illustrative",
    ),
    "VSe2/plane": Magnet(
        exchange=36.1,
        anisotropy=-3.61,
        interlayer=3.61,
        moment=1.0,
        name="VSe2/plane",
        source="as VSe2, with an easy plane as theory has it for the monolayer",
        tag="illustrative",
    ),
    "CrI3": Magnet(
        exchange=6.975,
        anisotropy=0.855,
        moment=3.0,
        kind="honeycomb",
        constant=0.687,
        spacing=0.66,
        name="CrI3",
        source="Torelli, Olsen 2019: J = 3.1 meV, A = -0.38 meV, S = 3/2, converted",
        tag="published",
    ),
    "VSe2/2H": Magnet(
        exchange=78.612 / 4,
        anisotropy=-0.606,
        moment=1.0,
        name="VSe2/2H",
        source="C2DB, VSe2-8535e643c6c5, from a third party's export: S = 1/2, converted",
        tag="published",
    ),
    "VSe2/1T": Magnet(
        exchange=25.924 / 4,
        anisotropy=-0.044,
        moment=1.0,
        name="VSe2/1T",
        source="C2DB, VSe2-9ec753a2a759, from a third party's export: S = 1/2, converted",
        tag="published",
    ),
}
