"""Hysteresis loops.

The coercivity depends on how long the spins may wait for a reversal: it falls with temperature and
rises with the sweep rate, which every loop reports.  Without thermal noise a single domain follows
Stoner and Wohlfarth, with a coercivity of 2 K / mu along the easy axis.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...tracing import require_concrete
from ..model.model import SpinModel
from ..samplers.sampler import Sampler, check_temperature
from ..samplers.sweeps import metropolis
from . import _programs
from .observables import layer_magnetizations

_SETTLING = 4  # visits of the largest field before a loop begins


class Loop(NamedTuple):
    """Loops of independent replicas."""

    temperature: float  # K
    field: np.ndarray  # [num], T: from the largest down to its negative and up again
    magnetization: np.ndarray  # [replicas, num], along the field
    layers: np.ndarray  # [num, layers]: mz of each layer, mean of the replicas
    rate: float  # T per step of the sampler
    coercivity: float  # T, mean of the replicas; NaN where the loop does not cross zero
    error: float  # T, its standard error
    remanence: float  # mean magnetization at zero field, coming down


def small_steps(model: SpinModel) -> Sampler:
    """Metropolis with short steps, which crosses barriers as spins do, not by leaps."""
    return metropolis(model) if model.spin == "ising" else metropolis(model, width=0.5)


def hysteresis(
    model: SpinModel,
    temperature: float,
    *,
    key: jax.Array,
    amplitude: float,
    num: int = 41,
    steps: int = 50,
    replicas: int = 4,
    direction: Sequence[float] = (0.0, 0.0, 1.0),
    make: Callable[[SpinModel], Sampler] = small_steps,
) -> Loop:
    """Simulates a hysteresis loop: the field goes from +amplitude to -amplitude and back.

    The coercivity depends on the sweep rate, and is far above that of real flakes with their edges
    and defects; only its trends are meaningful.

    Args:
        model: its field is replaced.
        temperature: K.
        key: random key.
        amplitude: of the field, T.
        num: fields on the way from +amplitude to -amplitude; as many lead back.
        steps: of the sampler at each field.
        replicas: independent loops.
        direction: of the field.
        make: makes the sampler of a model; `small_steps`, or `llg` with a time step.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, hysteresis
        >>> model = SpinModel(Lattice("square", (4, 4)), spin="ising")
        >>> loop = hysteresis(model, 10.0, key=jax.random.key(0), amplitude=60.0, steps=5)
        >>> loop.coercivity, loop.remanence  # T, and the share of the full magnetization
    """
    remedy = "To trace a simulation, build it from a sampler's `step` and `snapshot`."
    require_concrete("hysteresis", model, temperature, amplitude, direction, key, remedy=remedy)
    if not amplitude > 0:
        raise ValueError(f"`amplitude` must be positive, in T, got {amplitude}.")
    if num < 3 or steps < 1 or replicas < 1:
        raise ValueError(
            "`num` must be at least 3, `steps` and `replicas` at least 1, got "
            f"{num}, {steps} and {replicas}."
        )
    axis = np.asarray(direction, np.float64)
    if axis.shape != (3,) or not np.linalg.norm(axis) > 0:
        raise ValueError(f"`direction` must be a vector of three numbers, got {direction}.")
    axis = axis / np.linalg.norm(axis)
    down = np.linspace(amplitude, -amplitude, num)
    fields = np.concatenate([down, down[-2::-1]])
    program = _compile(model, make, axis, replicas)
    if make is small_steps:
        program = _programs.keep(program, model, "loop", tuple(axis), replicas)
    check_temperature(temperature)
    visited = np.concatenate([np.full(_SETTLING, amplitude), fields]).astype(np.float32)
    along, layers = program(key, np.float32(temperature), visited, steps)
    along, layers = np.asarray(along, np.float64)[_SETTLING:].T, np.asarray(layers)[_SETTLING:]
    coercivities = np.array([coercivity(fields, replica) for replica in along])
    known = coercivities[np.isfinite(coercivities)]
    spread = np.std(known, ddof=1) / np.sqrt(len(known)) if len(known) > 1 else np.nan
    return Loop(
        temperature=temperature,
        field=fields,
        magnetization=along,
        layers=layers,
        rate=float((down[0] - down[1]) / steps),
        coercivity=float(known.mean()) if len(known) else float("nan"),
        error=float(spread),
        remanence=float(along[:, num // 2].mean()),
    )


def _compile(
    model: SpinModel, make: Callable[[SpinModel], Sampler], axis: np.ndarray, replicas: int
) -> Callable[..., tuple[jax.Array, jax.Array]]:
    """Makes a jitted function of key, temperature, fields and steps that runs the loops.

    It returns the magnetization along the field, ``[fields, replicas]``, and that of each layer
    along z, ``[fields, layers]``.
    """
    direction = axis.astype(np.float32)

    def visit(steps: jax.Array, states: Any, visitor: tuple[jax.Array, jax.Array]) -> Any:
        key, field = visitor
        sampler = make(model.replace(field=field * direction))

        def sweep(step: jax.Array, states: Any) -> Any:
            keys = jax.random.split(jax.random.fold_in(key, step), replicas)
            return jax.vmap(sampler.step)(keys, states)[0]

        states = jax.lax.fori_loop(0, steps, sweep, states)
        sums = jnp.sum(states.spins, (2, 3, 4, 5))
        along = jnp.sum(sums * direction[None, -model.components :], 1) / model.lattice.num_sites
        layers = jax.vmap(functools.partial(layer_magnetizations, model.lattice))
        return states, (along, layers(states.spins[:, -1]).mean(0))

    @jax.jit
    def run(key: jax.Array, temperature: jax.Array, fields: jax.Array, steps: jax.Array) -> Any:
        begin, move = jax.random.split(key)
        start = jax.vmap(lambda key: make(model).init(key, temperature, "up"))
        states = start(jax.random.split(begin, replicas))
        visitors = jax.random.split(move, len(fields)), fields
        return jax.lax.scan(functools.partial(visit, steps), states, visitors)[1]

    return run


def coercivity(fields: np.ndarray, magnetization: np.ndarray) -> float:
    """Half the distance of the fields at which a loop crosses zero, T; NaN if it does not.

    Args:
        fields: ``[num]``, down and up again.
        magnetization: ``[num]``.
    """
    turn = int(np.argmin(fields))
    down = _crossing(fields[: turn + 1], magnetization[: turn + 1])
    up = _crossing(fields[turn:], magnetization[turn:])
    return (up - down) / 2


def _crossing(fields: np.ndarray, values: np.ndarray) -> float:
    """The field at which values first change their sign, between two fields; NaN if they do not."""
    changes = np.flatnonzero(np.sign(values[:-1]) * np.sign(values[1:]) <= 0)
    if not len(changes):
        return float("nan")
    before = changes[0]
    step = values[before] - values[before + 1]
    part = values[before] / step if step else 0.5
    return float(fields[before] + part * (fields[before + 1] - fields[before]))
