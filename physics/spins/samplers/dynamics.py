"""Stochastic Landau-Lifshitz-Gilbert dynamics, by the method of Heun.

    dS/dt = - gamma / (1 + alpha^2) [S x B + alpha S x (S x B)],     B = - dH / d(mu S) + b,
    <b_i b_j> = 2 alpha kT / (gamma mu dt) delta_ij                  in each step,

in the sense of Stratonovich, to which the predictor and corrector of Heun converges.  Spins are
normalized after each step.  Averages are off by a term linear in the time step: extrapolate, or
take it small enough.  Unlike the samplers by color it takes dipoles.

References:
    J. L. Garcia-Palacios, F. J. Lazaro, "Langevin-dynamics study of the dynamical properties of
        small magnetic particles", Physical Review B 58, 14937, 1998.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ...units import BOHR_MAGNETON, BOLTZMANN, GYROMAGNETIC
from ..model.fields import anisotropies, fields
from ..model.model import SpinModel
from ._gradients import forbid_gradient
from .sampler import Info, Sampler, State, circle, make_init, threefry, words


def llg(model: SpinModel, *, time_step: float = 1e-3, damping: Any = 0.1) -> Sampler:
    """Stochastic Landau-Lifshitz-Gilbert dynamics, as a sampler whose step is one step in time.

    The noise has the temperature of the state.  Unlike the Monte Carlo samplers it takes a model
    with dipoles.  Averages have an error proportional to the time step.

    `jax.grad` gives the derivative of one trajectory by the model or the initial spins. A
    derivative by the temperature has a meaning only for an average, so it raises a `ValueError`.

    Args:
        model: vector spins.
        time_step: ps.
        damping: Gilbert's alpha.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, llg
        >>> sampler = llg(SpinModel(Lattice("square", (4, 4)), field=1.0), time_step=0.01)
        >>> state = sampler.init(jax.random.key(0), temperature=1.0, start="plane")
        >>> state, _ = jax.jit(sampler.step)(jax.random.key(1), state)  # precesses for 0.01 ps
    """
    if model.spin == "ising":
        raise ValueError("`llg` needs vector spins; Ising spins have no precession.")
    if not isinstance(time_step, Tracer) and not time_step > 0:
        raise ValueError(f"`time_step` must be positive, in ps, got {time_step}.")
    if not isinstance(damping, Tracer) and not damping >= 0:
        raise ValueError(f"`damping` must be at least 0, got {damping}.")
    moment = model.moment * BOHR_MAGNETON

    def field(spins: jax.Array) -> jax.Array:
        total = fields(model, spins)
        return total.at[2].add(2 * anisotropies(model) * spins[2]) / moment

    def slope(spins: jax.Array, field: jax.Array) -> jax.Array:
        torque = _cross(spins, field)
        return -GYROMAGNETIC / (1 + damping**2) * (torque + damping * _cross(spins, torque))

    def step(key: jax.Array, state: State) -> tuple[State, Info]:
        spins = state.spins
        temperature = forbid_gradient("llg", state.temperature, state.temperature)
        size = jnp.sqrt(2 * damping * BOLTZMANN * temperature / (GYROMAGNETIC * moment * time_step))
        noise = size * _normal(key, spins.shape)
        first = slope(spins, field(spins) + noise)
        guess = spins + time_step * first
        second = slope(guess, field(guess) + noise)
        new = spins + 0.5 * time_step * (first + second)
        length = jnp.sqrt(jnp.sum(new * new, 0))
        new = new / jnp.where(length > 0, length, 1.0)[None]  # An empty layer has zero spins.
        return state._replace(spins=new), Info(jnp.ones(()))

    return Sampler(make_init(model), step, model)


def _cross(a: jax.Array, b: jax.Array) -> jax.Array:
    """The cross product of vectors ``[3, ...]`` whose components are on the first axis."""
    return jnp.stack(
        [a[1] * b[2] - a[2] * b[1], a[2] * b[0] - a[0] * b[2], a[0] * b[1] - a[1] * b[0]]
    )


def _normal(key: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Normal variates ``[3, ...]``, by the Box-Muller transform."""
    number = int(np.prod(shape[1:]))
    site = jax.lax.iota(jnp.uint32, number).reshape(shape[1:])
    seed = words(key)
    # Each site's index is its counter. Two draws give four variates, of which three are used.
    draws = [threefry(seed, site, jnp.full_like(site, turn)) for turn in range(2)]
    values = []
    for low, high in draws:
        # The top 24 bits fill a float32; the half keeps the logarithm away from 0.
        uniform = ((low >> np.uint32(8)).astype(jnp.float32) + 0.5) * np.float32(2**-24)
        cosine, sine = circle((high >> np.uint32(8)).astype(jnp.float32) * np.float32(2**-24))
        radius = jnp.sqrt(-2 * jnp.log(uniform))
        values += [radius * cosine, radius * sine]
    return jnp.stack(values[:3])
