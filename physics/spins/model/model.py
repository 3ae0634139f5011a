"""The energy of classical spins of a two-dimensional magnet, in one convention.

    H = - sum_<ij> J_l (Sx Sx + Sy Sy + lambda Sz Sz)        bonds in layer l
        - sum_<ij> J_perp S_i . S_j                          bonds between layers
        - sum_i K_l Sz^2 - mu sum_i B . S_i
        + sum_<ij> D (z x r_ij) . (S_i x S_j)                in plane, interfacial
        + dipolar interaction in the plane, optional

Every bond counts once, spins are unit vectors (for Ising, S = (0, 0, +-1)), J > 0 is ferromagnetic,
K > 0 an easy axis out of plane and K < 0 an easy plane.  Energies are in meV, fields in T, the
moment mu in Bohr magnetons.  `to_model_energies` converts the other forms in use.

The same J of a paper means different couplings, and the wrong reading moves the Curie temperature
by factors.  What differs:

    bonds once       sum_<ij>          each pair of neighbors counts once
    bonds twice      sum_{i != j}      each pair counts twice, so that J of it is half of ours
    half sum         1/2 sum_{i != j}  each pair once, as ours
    length           spins of length S, S . S scales with S^2, or with S (S + 1)
    sign             + J with J > 0 antiferromagnetic
"""

import dataclasses
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ....core.guards import user_warnings
from ...tracing import is_traced
from ...units import BOHR_MAGNETON
from .lattice import Lattice

SpinKind = Literal["ising", "vector"]
# Bohr magnetons. It is recognized by identity, since only a moment that was passed explicitly says
# that the material has spin 1/2.
DEFAULT_MOMENT = float("1")
_NUMBERS = (
    "exchange",
    "anisotropy",
    "exchange_anisotropy",
    "interlayer",
    "moment",
    "field",
    "dmi",
)


@dataclasses.dataclass(frozen=True)
class SpinModel:
    """Spins on a lattice and their couplings; a pytree of its parameters.

        H = - J sum_<ij> (Sx Sx + Sy Sy + lambda Sz Sz) - J_perp sum S . S - K sum Sz^2
            - mu B . sum S + D sum_<ij> (z x r_ij) . (S_i x S_j)

    Spins are unit vectors, and each bond counts once.

    Args:
        lattice: where the spins are.
        exchange: J, meV, one number or ``[layers]``.
        anisotropy: K, meV, one number or ``[layers]``; of no meaning for Ising spins.
        exchange_anisotropy: lambda, 1 for Heisenberg and 0 for XY exchange.
        interlayer: J_perp, meV, one number or ``[layers - 1]``, of the gaps from below.
        moment: mu, Bohr magnetons.
        field: B, T; ``[3]``, or one number along z.
        dmi: D, meV, of bonds in the plane.
        spin: "ising" or "vector".
        dipolar: whether moments of one layer interact as dipoles; see `dipolar`.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel
        >>> SpinModel(Lattice("triangular", (48, 48)), exchange=36.1, anisotropy=3.61)
    """

    lattice: Lattice
    exchange: Any = 1.0
    anisotropy: Any = 0.0
    exchange_anisotropy: Any = 1.0
    interlayer: Any = 0.0
    moment: Any = DEFAULT_MOMENT
    field: Any = 0.0
    dmi: Any = 0.0
    spin: SpinKind = "vector"
    dipolar: bool = False

    def __post_init__(self):
        """Refuses parameters that are not finite or have a wrong shape; traced ones pass."""
        if self.spin not in ("ising", "vector"):
            raise ValueError(f"`spin` must be 'ising' or 'vector', got {self.spin!r}.")
        layers = self.lattice.layers
        shapes = {"exchange": (layers,), "anisotropy": (layers,), "interlayer": (layers - 1,)}
        shapes["field"] = (3,)
        for name in _NUMBERS:
            value = getattr(self, name)
            if is_traced(value):
                continue
            if not np.isfinite(np.asarray(value, np.float64)).all():
                raise ValueError(f"`{name}` of a model must be finite, got {value}.")
            if np.shape(value) not in ((), shapes.get(name, ())):
                raise ValueError(
                    f"`{name}` of a model must be one number"
                    + (f" or have the shape {shapes[name]}" if name in shapes else "")
                    + f", got the shape {np.shape(value)}."
                )
        if self.spin == "ising":
            self._check_ising()

    def _check_ising(self) -> None:
        """Refuses terms that need components in the plane, which Ising spins do not have."""
        if not is_zero(self.dmi) or self.dipolar:
            raise ValueError("Ising spins have no `dmi` and no `dipolar`; take spin='vector'.")
        if is_traced(self.field):
            return
        if np.shape(self.field) == (3,) and np.any(np.asarray(self.field)[:2]):
            raise ValueError(
                f"`field` of Ising spins must be along z, got {self.field}; take spin='vector'."
            )

    @property
    def components(self) -> int:
        """Components stored for each spin: 1 for Ising, its Sz, or 3."""
        return 1 if self.spin == "ising" else 3

    def replace(self, **changes: Any) -> "SpinModel":
        """The model with other parameters, lattice or terms."""
        return dataclasses.replace(self, **changes)

    def resized(self, size: int | tuple[int, int]) -> "SpinModel":
        """The model on a lattice of another size, of ``size x size`` cells if it is one number."""
        pair = (size, size) if isinstance(size, int) else size
        return self.replace(lattice=dataclasses.replace(self.lattice, size=pair))

    def zeeman(self) -> jax.Array:
        """The moment times the field, mu B, ``[components]``, meV."""
        field = jnp.asarray(self.field, jnp.float32)
        if field.ndim == 0:
            field = field * jnp.array([0.0, 0.0, 1.0])
        return self.moment * BOHR_MAGNETON * field[3 - self.components :]

    def by_depth(self, value: Any, color: int) -> jax.Array:
        """A number for each layer, as ``[depth, 1, 1]`` of the sites of one color."""
        value = jnp.asarray(value, jnp.float32)
        index = np.minimum(self.lattice.layer_index[color], self.lattice.layers - 1)
        return (value[index] if value.ndim else jnp.tile(value, len(index)))[:, None, None]

    def gap_by_depth(self, color: int, up: bool) -> jax.Array:
        """J_perp to the layer above, or below, ``[depth, 1, 1]``; around the edge the last gap."""
        value = jnp.asarray(self.interlayer, jnp.float32)
        gap = self.lattice.layer_index[color] - (0 if up else 1)
        if value.ndim == 0:
            return jnp.tile(value, len(gap))[:, None, None]
        return value[np.clip(gap, 0, len(value) - 1)][:, None, None]


def _flatten(model: SpinModel):
    numbers = tuple(getattr(model, name) for name in _NUMBERS)
    return numbers, (model.lattice, model.spin, model.dipolar)


def _restore(words, numbers) -> SpinModel:
    """Rebuilds a pytree without checks: its leaves may be stacked, axes or placeholders."""
    model = object.__new__(SpinModel)
    names = (*_NUMBERS, "lattice", "spin", "dipolar")
    for name, value in zip(names, (*numbers, *words), strict=True):
        object.__setattr__(model, name, value)
    return model


jax.tree_util.register_pytree_node(SpinModel, _flatten, _restore)


def is_zero(value: Any) -> bool:
    """Whether a number is known to be zero, so that its term may be left out."""
    return not is_traced(value) and not np.any(np.asarray(value))


def warn_if_disordered(model: SpinModel) -> None:
    """Warns if the model orders at no temperature above zero.

    Warns:
        UserWarning: for isotropic spins in two dimensions (Mermin and Wagner 1966).
    """
    if model.spin == "ising" or model.dipolar:
        return
    isotropic = is_zero(model.exchange_anisotropy - 1)
    if isotropic and all(map(is_zero, (model.anisotropy, model.field, model.dmi))):
        user_warnings.warn(
            "isotropic spins in two dimensions have no order at any temperature above zero "
            "(Mermin and Wagner): what a finite lattice shows moves to zero as it grows. Give "
            "`anisotropy` or `exchange_anisotropy`."
        )


Sum = Literal["once", "twice", "half"]


@dataclasses.dataclass(frozen=True)
class Convention:
    """How a source writes H = sign * weight * sum J S_i . S_j + anisotropy_sign * A sum Sz^2.

    Args:
        bonds: "once" for a sum over pairs, "twice" for a sum over i and j, "half" for half of that.
        length: of the spins S in the exchange; 1 for unit spins.
        sign: -1 if J > 0 is ferromagnetic, +1 if it is antiferromagnetic.
        anisotropy_sign: -1 if A > 0 is an easy axis, +1 if it is an easy plane.

    Example:
        >>> from gossamer.physics.spins import Convention, to_model_energies
        >>> to_model_energies(1.0, convention=Convention(bonds="twice", length=1.5)).exchange
        4.5
    """

    bonds: Sum = "once"
    length: float = 1.0
    sign: int = -1
    anisotropy_sign: int = -1

    def __post_init__(self):
        if self.bonds not in ("once", "twice", "half"):
            raise ValueError(f"`bonds` must be once, twice or half, got {self.bonds!r}.")
        if not self.length > 0:
            raise ValueError(f"`length` of spins must be positive, got {self.length}.")
        if self.sign not in (-1, 1) or self.anisotropy_sign not in (-1, 1):
            raise ValueError("`sign` and `anisotropy_sign` must be -1 or 1.")


class ModelEnergies(NamedTuple):
    """Couplings of `SpinModel`, in the unit of what was given."""

    exchange: float
    anisotropy: float


def to_model_energies(
    exchange: float, anisotropy: float = 0.0, *, convention: Convention
) -> ModelEnergies:
    """J and K of `SpinModel` from J and A (of each site) in another convention.

    Example:
        >>> from gossamer.physics.spins import Convention, to_model_energies
        >>> to_model_energies(3.1, -0.38, convention=Convention("half", 1.5, -1, 1))
        ModelEnergies(exchange=6.975..., anisotropy=0.855)
    """
    weight = 2.0 if convention.bonds == "twice" else 1.0
    square = convention.length**2
    return ModelEnergies(
        exchange=-convention.sign * weight * square * exchange,
        anisotropy=-convention.anisotropy_sign * square * anisotropy,
    )
