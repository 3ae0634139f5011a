"""Observables of a configuration, and their averages over a run.

With energies E and magnetizations m = sum S / N of N spins:

    specific heat    (<E^2> - <E>^2) / (N k T^2)
    susceptibility   N mu_B mu (<m^2> - <|m|>^2) / kT      of the ordered component
    Binder cumulant  U = 1 - <m^4> / (3 <m^2>^2)           of Sz; for n components
                     U = 1 - n <m^4> / ((n + 2) <m^2>^2)   so that disorder gives 0
    correlation      xi = sqrt(S(0) / S(q) - 1) / (2 sin(|q| a / 2)), q the smallest wave vector
    helicity         Y = <e> - <(sum of currents)^2> / (N kT)

The ordered component is that of spins times the signs of `model.pattern`: of antiferromagnetic
layers or sublattices it is the staggered magnetization.

The helicity modulus is the stiffness against a twist of the xy components along x; at a transition
of Kosterlitz and Thouless it jumps to 2 kT / pi.

The magnetic circular dichroism of a film follows from the magnetization of its layers.

Left and right circular light are absorbed differently by a magnetized layer.  In a film of thin,
weakly absorbing layers the difference over the sum adds up to

    signal = sum_l w_l m_l,      w_l = exp(-2 l d / delta) / sum_l exp(-2 l d / delta),

with l counted from the side of the light and delta the depth to which it reaches.  It is a model:
what a full magnetization gives, in percent of the light, depends on the photon energy and is left
to the measurement; here it is 1.

References:
    K. Binder, "Finite size scaling analysis of Ising model block distribution functions",
        Zeitschrift fuer Physik B 43, 119, 1981.
    F. Cooper, B. Freedman, D. Preston, "Solving phi^4 field theory with Monte Carlo",
        Nuclear Physics B 210, 210, 1982.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ....core.jax_tools.accelerators import precise
from ...tracing import array_module, is_traced, require_concrete
from ...units import BOHR_MAGNETON, BOLTZMANN
from ..model.fields import energy
from ..model.halo import exists, look, surround
from ..model.lattice import Lattice
from ..model.model import SpinModel
from ..model.pattern import Component, stagger
from .errors import Estimate, estimate, jackknife


class Snapshot(NamedTuple):
    """The observables of one configuration; a run stacks them along leading axes."""

    energy: jax.Array  # [], meV per spin
    magnetization: jax.Array  # [3], per spin
    layers: jax.Array  # [layers], mz of each layer
    structure: jax.Array  # [2]: |sum s S exp(i q r)|^2 / N of Sz and of Sx, Sy; smallest q along x
    stiffness: jax.Array  # [], meV per spin: first part of the helicity modulus
    current: jax.Array  # [], meV: sum of the currents of the second part
    order: jax.Array | None = None  # [3]: sum s S / N with the signs s of `model.pattern`


class Averages(NamedTuple):
    """Averages over one run, each with its standard error."""

    temperature: float  # K
    energy: Estimate  # meV per spin
    magnetization: Estimate  # <|m|> of the ordered component, staggered where the order is
    susceptibility: Estimate  # per spin, 1 / T
    specific_heat: Estimate  # k per spin
    binder: Estimate
    correlation_length: Estimate  # nm, above the Curie temperature
    helicity: Estimate  # meV, of a plane
    autocorrelation_time: float  # of |m|, in measurements


@precise
def snapshot(model: SpinModel, spins: jax.Array) -> Snapshot:
    """Measures energy, magnetization and other observables of one configuration of spins.

    Args:
        model: the lattice and its couplings.
        spins: ``[components, colors, depth, rows, cells]``, as in the `State` of a sampler.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, snapshot
        >>> model = SpinModel(Lattice("square", (4, 4)), exchange=1.0, spin="ising")
        >>> all_up = jnp.ones((1, *model.lattice.shape))
        >>> float(jax.jit(lambda spins: snapshot(model, spins))(all_up).energy)  # meV per spin
        -2.0
    """
    lattice = model.lattice
    number = lattice.num_sites
    if model.spin == "ising":
        vector = jnp.concatenate([jnp.zeros((2, *spins.shape[1:])), spins])
    else:
        vector = spins
    wave = jnp.asarray(_wave(lattice), jnp.float32)  # [2, ...]
    ordered = vector * jnp.asarray(stagger(model), jnp.float32)
    modes = jnp.einsum("acdrk,pcdrk->ap", ordered, wave)
    power = jnp.sum(modes**2, 1) / number
    stiffness, current = (jnp.zeros(()), jnp.zeros(()))
    if model.spin == "vector":
        stiffness, current = _twist(model, spins)
    return Snapshot(
        energy=energy(model, spins) / number,
        magnetization=jnp.sum(vector, (1, 2, 3, 4)) / number,
        layers=layer_magnetizations(lattice, spins[-1]),
        structure=jnp.stack([power[2], power[0] + power[1]]),
        stiffness=stiffness / number,
        current=current,
        order=jnp.sum(ordered, (1, 2, 3, 4)) / number,
    )


@precise
def layer_magnetizations(lattice: Lattice, values: jax.Array) -> jax.Array:
    """Means of ``[colors, depth, rows, cells]`` over each layer, ``[layers]``."""
    sums = jnp.sum(values, (2, 3)).ravel()
    member = lattice.layer_index.ravel()[None] == np.arange(lattice.layers)[:, None]
    return jnp.asarray(member, jnp.float32) @ sums * (lattice.layers / lattice.num_sites)


def average(
    model: SpinModel, series: Snapshot, temperature: float, *, component: Component | None = None
) -> Averages:
    """Thermal averages of a run's snapshots, with errors that account for autocorrelation.

    Args:
        model: what was sampled.
        series: snapshots stacked as ``[num_measurements]``, or as ``[replicas, num_measurements]``
            of independent runs.
        temperature: K.
        component: what orders: "z", "plane", or "all"; by default "z" for Ising and for an easy
            axis, "plane" for an easy plane, and "all" for isotropic spins.

    Returns:
        `Averages`; errors are those of blocks longer than the autocorrelation time.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, average, heat_bath, snapshot
        >>> model = SpinModel(Lattice("square", (4, 4)), spin="ising")
        >>> sampler = heat_bath(model)
        >>> def measure(state, key):
        ...     state, _ = sampler.step(key, state)
        ...     return state, snapshot(model, state.spins)
        >>> state = sampler.init(jax.random.key(0), temperature=20.0, start="up")
        >>> _, series = jax.lax.scan(measure, state, jax.random.split(jax.random.key(1), 200))
        >>> average(model, series, 20.0).magnetization  # with its error
    """
    remedy = "Return the snapshots from the transformed function, and average them afterwards."
    require_concrete("average", model, series, temperature, remedy=remedy)
    component = ordered_component(model) if component is None else component
    kept = {"z": (2,), "plane": (0, 1), "all": (0, 1, 2)}[component]
    numbers = jax.tree.map(lambda leaf: np.asarray(leaf, np.float64), series)
    order = numbers.magnetization if numbers.order is None else numbers.order
    squares = np.sum(order[..., kept] ** 2, -1)
    m, e = np.sqrt(squares), numbers.energy
    kt, number = BOLTZMANN * temperature, model.lattice.num_sites
    n = len(kept)
    moment = BOHR_MAGNETON * float(model.moment)
    power = numbers.structure @ {"z": [1, 0], "plane": [0, 1], "all": [1, 1]}[component]
    sharpness = 2 * np.sin(np.pi / model.lattice.size[0])  # 2 sin(q a / 2) of the smallest q
    offset = e - e.mean()
    stiff, current = numbers.stiffness, numbers.current**2 / (number * kt)

    def binder(means):
        return 1 - n * means[1] / ((n + 2) * means[0] ** 2)

    def length(means):
        ratio = np.maximum(number * means[0] / np.maximum(means[1], 1e-30) - 1, 0)
        return model.lattice.constant * np.sqrt(ratio) / sharpness

    def variance(means):
        return means[0] - means[1] ** 2

    return Averages(
        temperature=temperature,
        energy=estimate(e),
        magnetization=estimate(m),
        susceptibility=jackknife(
            lambda moments: number * moment / kt * variance(moments), squares, m
        ),
        specific_heat=jackknife(
            lambda moments: number / kt**2 * variance(moments), offset**2, offset
        ),
        binder=jackknife(binder, squares, squares**2),
        correlation_length=jackknife(length, squares, power),
        helicity=jackknife(lambda moments: moments[0] - moments[1], stiff, current),
        autocorrelation_time=estimate(m).autocorrelation_time,
    )


def ordered_component(model: SpinModel) -> Component:
    """What orders at low temperature: "z", "plane" or "all"."""
    if model.spin == "ising":
        return "z"
    exchange = float(np.mean(np.abs(np.asarray(model.exchange))))
    axis = float(np.mean(np.asarray(model.anisotropy)))
    axis += model.lattice.coordination / 2 * exchange * (abs(float(model.exchange_anisotropy)) - 1)
    return "z" if axis > 0 else "plane" if axis < 0 else "all"


def _wave(lattice: Lattice) -> np.ndarray:
    """Cosine and sine of 2 pi i / L at each site, ``[2, colors, depth, rows, cells]``."""
    phase = 2 * np.pi * lattice.indices[0] / lattice.size[0]
    present = lattice.occupied[:, :, None, None]
    return np.stack([np.cos(phase), np.sin(phase)]) * present


def _twist(model: SpinModel, spins: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Sums over bonds of J x^2 (S . S')_xy and of J x (S x S')_z, meV; x in lattice constants."""
    lattice = model.lattice
    surrounded = surround(spins, lattice)
    length = 1 / np.sqrt(3) if lattice.kind == "honeycomb" else 1.0
    first, second = [], []
    for color, bonds in enumerate(lattice.bonds):
        straight, slanted = jnp.zeros(()), jnp.zeros(())  # sums of x^2 S' and of x S'
        for bond in bonds:
            if bond.across:
                continue
            there = look(surrounded, bond, lattice)[:2]
            kept = exists(color, bond, lattice, None, lattice.size[1])
            there = there if kept is None else jnp.where(kept[None], there, 0.0)
            x = bond.direction[0] * length
            straight += x * x * there
            slanted += x * there
        exchange = model.by_depth(model.exchange, color)[None]
        here = 0.5 * exchange * spins[:2, color]  # a half: each bond comes at both ends
        first.append(here[0] * straight[0] + here[1] * straight[1])
        second.append(here[0] * slanted[1] - here[1] * slanted[0])
    return jnp.sum(jnp.stack(first)), jnp.sum(jnp.stack(second))


@precise
def dichroism(
    layers: np.ndarray, *, spacing: float = 0.61, depth: float = np.inf, full: float = 1.0
) -> np.ndarray:
    """The magnetic circular dichroism of a film: its layers' mean mz, weighted by the light.

    Layer l, counted from the side of the light, has a weight exp(-2 l spacing / depth).

    Args:
        layers: mz of each layer, ``[..., layers]``, the first one facing the light.
        spacing: of layers, nm.
        depth: delta, nm; infinity weighs all layers alike.
        full: signal of a fully magnetized film.

    Example:
        >>> from gossamer.physics.spins import dichroism
        >>> round(float(dichroism(np.array([1.0, -1.0]), depth=10.0)), 3)  # opposite layers
        0.061
    """
    if not is_traced(depth, spacing) and not (depth > 0 and spacing > 0):
        raise ValueError(f"`depth` and `spacing` must be positive, in nm, got {depth}, {spacing}.")
    xp = array_module(layers, spacing, depth, full)
    layers = xp.asarray(layers)
    weights = xp.exp(-2 * spacing * np.arange(layers.shape[-1]) / depth)
    return full * layers @ (weights / weights.sum())
