"""The common interface of samplers: `init` and `step`.

    state = sampler.init(key, temperature)
    state, info = sampler.step(key, state)

`step` is a pure function: it may be jitted, scanned, and mapped by `jax.vmap` over states of many
temperatures and replicas.  `chain` takes one step of each of several samplers, such as a heat bath
and four over-relaxations.

The random numbers of a site are a function of the key and the site's index alone.

Threefry (Salmon et al. 2011) turns a key and a counter into 64 random bits.  `jax.random` runs it
as a loop over arrays in memory; written out it becomes part of the loop over sites that needs the
bits.  A site draws the same words on one device and on many.

References:
    J. K. Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", 2011, SC '11.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ....core.jax_tools import varying
from ...units import BOLTZMANN
from ..model.fields import occupancy
from ..model.model import SpinModel

_ROTATIONS = ((13, 15, 26, 6), (17, 29, 16, 24))
_PARITY = np.uint32(0x1BD11BDA)


def threefry(
    key: jax.Array, low: jax.Array, high: jax.Array, rounds: int = 20
) -> tuple[jax.Array, jax.Array]:
    """Two random words for each counter (low, high), uint32 of any shape; the key is ``[2]``.

    13 rounds are the least that pass the tests of the paper.
    """
    schedule = (key[0], key[1], key[0] ^ key[1] ^ _PARITY)
    low, high = low + schedule[0], high + schedule[1]
    for turn in range(rounds):
        group, place = divmod(turn, 4)
        low = low + high
        high = low ^ rotate(high, _ROTATIONS[group % 2][place])
        if place == 3:
            low = low + schedule[(group + 1) % 3]
            high = high + schedule[(group + 2) % 3] + np.uint32(group + 1)
    return low, high


def rotate(word: jax.Array, by: int) -> jax.Array:
    """Rotates the bits of uint32 words to the left."""
    return (word << np.uint32(by)) | (word >> np.uint32(32 - by))


def words(key: jax.Array) -> jax.Array:
    """A key of `jax.random`, of any kind, as ``[2]`` uint32."""
    return jax.random.bits(key, (2,), jnp.uint32)


def three_uniforms(low: jax.Array, high: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Two random words as numbers in [0, 1): of 24, 20 and 20 bits."""
    third = ((low & np.uint32(0xFF)) << np.uint32(12)) | (high & np.uint32(0xFFF))
    return (
        (low >> np.uint32(8)).astype(jnp.float32) * np.float32(2**-24),
        (high >> np.uint32(12)).astype(jnp.float32) * np.float32(2**-20),
        third.astype(jnp.float32) * np.float32(2**-20),
    )


def circle(turns: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Cosine and sine of 2 pi x for x in [0, 1), to 3e-7, by polynomials of the half angle."""
    x = turns - 0.5
    t = x * x
    sine = x * _polynomial(t, _SINE)
    cosine = _polynomial(t, _COSINE)
    return sine * sine - cosine * cosine, -2 * sine * cosine


# Least squares for sin(pi x) / x and cos(pi x) in t = x^2 up to 1 / 4.
_SINE = (3.1415926263, -5.1677094942, 2.5500717491, -0.5982756196, 0.0776567116)
_COSINE = (1.0, -4.9348021186, 4.0587088393, -1.3352100232, 0.2349332837, -0.0243961144)


def _polynomial(t: jax.Array, coefficients: tuple[float, ...]) -> jax.Array:
    """A polynomial in `t` by Horner's rule; the constant is the first coefficient."""
    total = jnp.full_like(t, coefficients[-1])
    for coefficient in coefficients[-2::-1]:
        total = total * t + np.float32(coefficient)
    return total


class State(NamedTuple):
    """A configuration of spins and its temperature: what the `step` of a sampler carries on."""

    spins: jax.Array  # [components, colors, depth, rows, cells], unit vectors; Ising: +-1
    temperature: jax.Array  # [], K


class Info(NamedTuple):
    """Diagnostics of a step."""

    acceptance: jax.Array  # []: part of the proposals that were taken, 1 where all are


class Sampler(NamedTuple):
    """A Monte Carlo update or a dynamics of spins, as a pair of pure functions.

    `heat_bath`, `metropolis` and others make one.  `step` may be jitted, scanned, and mapped by
    `jax.vmap` over states of many temperatures.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, heat_bath
        >>> sampler = heat_bath(SpinModel(Lattice("square", (4, 4)), spin="ising"))
        >>> keys, temperatures = jax.random.split(jax.random.key(0), 2), jnp.array([20.0, 30.0])
        >>> states = jax.vmap(sampler.init)(keys, temperatures)
        >>> states, info = jax.jit(jax.vmap(sampler.step))(keys, states)
    """

    init: Callable[..., Any]  # (key, temperature, start="random") -> state
    step: Callable[[jax.Array, Any], tuple[Any, Info]]  # (key, state) -> (state, info)
    model: SpinModel
    ergodic: bool = True  # whether it reaches every state by itself


def make_init(model: SpinModel) -> Callable[..., State]:
    """``init(key, temperature, start)`` for a model; `start` is random, up or plane."""

    def init(key: jax.Array, temperature: Any, start: str = "random") -> State:
        check_temperature(temperature)
        if start not in ("random", "up", "plane"):
            raise ValueError(f"`start` must be random, up or plane, got {start!r}.")
        shape = model.lattice.shape
        if model.spin == "ising":
            spins = jnp.ones((1, *shape), jnp.float32)
            if start != "up":
                spins = jax.random.rademacher(key, (1, *shape), jnp.float32)
        elif start == "random":
            # A uniform z and a uniform angle are uniform on the sphere.
            height, turns = jax.random.uniform(key, (2, *shape))
            spins = point(2 * height - 1, turns)
        else:
            spins = jnp.zeros((3, *shape)).at[2 if start == "up" else 0].set(1.0)
        # The empty layer that pads the storage, if there is one, holds zeros.
        mask = occupancy(model)
        spins = spins if mask is None else spins * mask[None]
        return as_first_state(State(spins, jnp.asarray(temperature, jnp.float32)), key, model)

    return init


def as_first_state(state: Any, key: jax.Array, model: SpinModel) -> Any:
    """Gives a first state the type of later ones, which a loop inside `jax.shard_map` demands."""
    return varying.over(state, varying.axes_of(state, key, model))


def point(height: jax.Array, turns: jax.Array) -> jax.Array:
    """Unit vectors ``[3, ...]`` of a z in [-1, 1] and an angle in turns in [0, 1)."""
    radius = jnp.sqrt(jnp.maximum(1 - height * height, 0.0))
    cosine, sine = circle(turns)
    return jnp.stack([radius * cosine, radius * sine, height])


def dot(a: jax.Array, b: jax.Array) -> jax.Array:
    """Scalar products over the first axis, written out: a reduction would not vectorize."""
    return a[0] * b[0] + a[1] * b[1] + a[2] * b[2]


def direction_in_field(height: jax.Array, turns: jax.Array, field: jax.Array) -> jax.Array:
    """Unit vectors of a spin in thermal equilibrium with its field.

    Around h the cosine c has the density exp(h c); the frame is that of Duff et al. 2017.

    Args:
        height: uniform in [0, 1); it decides the angle to the field.
        turns: uniform in [0, 1); the angle around the field, in turns.
        field: h / kT, ``[3, ...]``.
    """
    x, y, z = field
    strength = jnp.sqrt(x * x + y * y + z * z)
    is_free = strength < 1e-12  # any axis will do
    scale = jnp.where(is_free, 0.0, 1 / jnp.maximum(strength, 1e-12))
    x, y, z = x * scale, y * scale, jnp.where(is_free, 1.0, z * scale)
    along = 1 + jnp.log(1 - height * (1 - jnp.exp(-2 * strength))) * scale
    along = jnp.where(strength < 1e-2, 1 - 2 * height, jnp.maximum(along, -1.0))
    across = jnp.sqrt(jnp.maximum(1 - along * along, 0.0))
    cosine, sine = circle(turns)
    a, b = across * cosine, across * sine
    sign = jnp.where(z < 0, -1.0, 1.0)
    q = -1 / (sign + z)
    mixed = x * y * q
    return jnp.stack(
        [
            a * (1 + sign * x * x * q) + b * mixed + along * x,
            a * sign * mixed + b * (sign + y * y * q) + along * y,
            along * z - a * sign * x - b * y,
        ]
    )


def inverse_temperature(state: State) -> jax.Array:
    """1 / k T, 1 / meV."""
    return 1.0 / (BOLTZMANN * state.temperature)


def check_temperature(temperature: Any) -> None:
    """Refuses temperatures of zero and below."""
    if isinstance(temperature, Tracer):
        return
    values = np.asarray(temperature, np.float64)
    if not (np.isfinite(values).all() and (values > 0).all()):
        raise ValueError(
            f"`temperature` must be positive and finite, in K, got {temperature}; for zero "
            "temperature take a small one, or `llg` with `temperature=1e-6` and damping."
        )


def check_local(model: SpinModel, name: str) -> None:
    """Refuses models in which spins of one color see each other."""
    if model.dipolar:
        raise ValueError(
            f"`{name}` updates the spins of a color at once, but dipoles of one color see each "
            "other; take `llg` for a model with `dipolar`."
        )


def require_ergodic(sampler: Sampler) -> None:
    """Refuses samplers that do not reach every state."""
    if not sampler.ergodic:
        raise ValueError(
            "`sampler` does not reach every state of the model by itself (over-relaxation keeps "
            "the energy, reflecting clusters keep |Sz|); put it into "
            "`chain(heat_bath(model), ...)`."
        )


def chain(*samplers: Sampler) -> Sampler:
    """A sampler that takes one step of each of several samplers of a model, in order.

    Returns:
        A sampler; its `info` is that of the first one.  It is ergodic if one of them is.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, chain, heat_bath, over_relaxation
        >>> model = SpinModel(Lattice("square", (4, 4)), anisotropy=0.1)
        >>> over_relaxation(model).ergodic, chain(heat_bath(model), over_relaxation(model)).ergodic
        (False, True)
    """
    if not samplers:
        raise ValueError("`samplers` must hold at least one sampler, got none.")

    def step(key: jax.Array, state: Any) -> tuple[Any, Info]:
        infos = []
        for place, sampler in enumerate(samplers):
            state, info = sampler.step(jax.random.fold_in(key, place), state)
            infos.append(info)
        return state, infos[0]

    ergodic = any(sampler.ergodic for sampler in samplers)
    return Sampler(samplers[0].init, step, samplers[0].model, ergodic)


def repeat(sampler: Sampler, times: int) -> Sampler:
    """A sampler whose step is `times` steps of another, in a compiled loop; `info` is their mean.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, heat_bath, repeat
        >>> sampler = heat_bath(SpinModel(Lattice("square", (4, 4)), spin="ising"))
        >>> state = sampler.init(jax.random.key(0), temperature=20.0)
        >>> state, info = repeat(sampler, 100).step(jax.random.key(1), state)
    """
    if times < 1:
        raise ValueError(f"`times` must be at least 1, got {times}.")

    def step(key: jax.Array, state: Any) -> tuple[Any, Info]:
        def once(carry, subkey):
            return sampler.step(subkey, carry)

        state, infos = varying.scan(once, state, jax.random.split(key, times))
        return state, jax.tree.map(jnp.mean, infos)

    return sampler._replace(step=step)
