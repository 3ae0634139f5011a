"""Compiled formulas where JAX_PLATFORMS leaves out the CPU, on which host callbacks run."""

import jax
import numpy as np
import pytest

from gossamer.physics import spins, tracing

from ..logs import logs

ESTIMATES = {
    "random_phase": spins.random_phase,
    "torelli_olsen": spins.torelli_olsen,
    "magnon_energy": lambda model: spins.magnon_energy(model, np.zeros(2)),
}


@pytest.fixture
def without_cpu():
    jax.devices()  # Once started, the default device stands in for the accelerator.
    platforms = jax.config.values["jax_platforms"]
    tracing._log_unchecked.cache_clear()
    with logs("cannot warn .* cuda,cpu"):
        jax.config.update("jax_platforms", "cuda")
        yield
        jax.config.update("jax_platforms", platforms)


@pytest.mark.slow
@pytest.mark.usefixtures("without_cpu")
@pytest.mark.parametrize("name", ESTIMATES)
def test_estimates_give_their_values_without_a_callback(name):
    def estimate(anisotropy):
        lattice = spins.Lattice("triangular")
        return ESTIMATES[name](spins.SpinModel(lattice, exchange=36.1, anisotropy=anisotropy))

    lowered = jax.jit(estimate).lower(3.61)
    assert "callback" not in lowered.as_text()
    # float32 against float64, over a sum of thousands of wave vectors
    np.testing.assert_allclose(lowered.compile()(3.61), estimate(3.61), rtol=1e-4)


@pytest.mark.usefixtures("without_cpu")
def test_what_is_rejected_is_still_nan():
    assert np.isnan(jax.jit(lambda x: tracing.reject_if(x < 0, "negative", x))(-1.0))
