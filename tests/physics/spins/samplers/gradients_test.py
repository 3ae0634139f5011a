"""Derivatives through samplers are errors, and the remedy that they name works."""

import itertools
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.physics.spins import (
    Lattice,
    SpinModel,
    energy,
    heat_bath,
    llg,
    multispin_metropolis,
    over_relaxation,
    repeat,
)
from gossamer.physics.spins.samplers import _gradients
from gossamer.physics.units import BOLTZMANN

from ....logs import logs

LATTICE = Lattice("triangular", (3, 3))
KELVIN = 60.0


def sample(model, temperature=KELVIN, replicas=2):
    sampler = repeat(heat_bath(model), 40)

    def run(key):
        return sampler.step(key, sampler.init(key, temperature, "up"))[0]

    return jax.vmap(run)(jax.random.split(jax.random.key(0), replicas))


@pytest.mark.slow
def test_the_gradient_by_the_anisotropy_is_an_error():
    slope = jax.grad(lambda x: sample(SpinModel(LATTICE, anisotropy=x)).spins.mean())
    with pytest.raises(ValueError, match=r"`heat_bath` does not.*reweighting.*finite differences"):
        jax.jit(slope)(0.1)


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize(
    ("make", "spin"),
    [
        (heat_bath, "vector"),
        (over_relaxation, "vector"),
        (llg, "vector"),
        (multispin_metropolis, "ising"),
    ],
)
def test_the_gradient_by_the_temperature_is_an_error(make, spin):
    sampler, key = make(SpinModel(LATTICE, spin=spin)), jax.random.key(0)

    def observe(temperature):
        state, _ = repeat(sampler, 2).step(key, sampler.init(key, temperature))
        return jnp.mean(jnp.float32(state[0]))

    with pytest.raises(ValueError, match="use reweighting"):
        jax.eval_shape(jax.grad(observe), KELVIN)


@pytest.mark.release
@pytest.mark.checkout
def test_the_guides_reweighting_gives_the_specific_heat_of_finite_differences():
    guide = (Path(__file__).parents[4] / "docs/spins.md").read_text(encoding="utf-8")
    names = {}
    exec("\n".join(re.findall(r"^```python\n(.*?)^```", guide, re.M | re.S)), names)
    sampler, model = names["sampler"], names["small"]

    @jax.jit
    def mean_energy(temperature):
        def measure(key):
            return energy(model, sampler.step(key, sampler.init(key, temperature, "up"))[0].spins)

        return jax.vmap(measure)(jax.random.split(jax.random.key(3), 1000)).mean()

    expected = (mean_energy(660.0) - mean_energy(540.0)) / (120 * 36 * BOLTZMANN)
    # Each estimate from 1,000 samples has a standard error of about 5%.
    assert float(names["specific_heat"]) == pytest.approx(float(expected), rel=0.2)


@pytest.mark.release
def test_forward_mode_logs_and_gives_nan():
    slope = jax.jacfwd(lambda x: sample(SpinModel(LATTICE, x, spin="ising")).spins.mean())
    _gradients._log_once.cache_clear()
    with logs(match="derivative of a thermal average"):
        assert np.isnan(jax.jit(slope)(1.0))


@pytest.mark.release
@pytest.mark.parametrize("wrap", [jax.jit, lambda function: function])
def test_stopped_samples_give_the_exact_derivative(wrap):
    def mean_square(scale, is_sampled):
        model, temperature = SpinModel(LATTICE, scale, spin="ising"), KELVIN / scale
        if is_sampled:
            states = sample(model, temperature, 4000)
            spins, temperature = jax.lax.stop_gradient(states.spins), states.temperature
        else:
            spins = np.reshape([*itertools.product((1.0, -1.0), repeat=9)], (-1, 1, *LATTICE.shape))
        logits = -jax.vmap(energy, (None, 0))(model, spins) / (BOLTZMANN * temperature)
        weights = jax.nn.softmax(logits - is_sampled * jax.lax.stop_gradient(logits))
        return weights @ jnp.mean(spins, (1, 2, 3, 4, 5)) ** 2

    exact = jax.jit(jax.grad(lambda x: mean_square(x, False)))(1.0)
    sampled = wrap(jax.grad(lambda x: mean_square(x, True)))(1.0)
    assert sampled == pytest.approx(exact, rel=3 / np.sqrt(4000))


@pytest.mark.release
def test_multispin_checks_a_traced_exchange():
    def step(exchange):
        sampler = multispin_metropolis(SpinModel(LATTICE, exchange, spin="ising"))
        return sampler.step(jax.random.key(1), sampler.init(jax.random.key(0), KELVIN))

    with pytest.warns(UserWarning, match="needs one ferromagnetic exchange"):
        jax.block_until_ready(jax.jit(step)(-1.0))
