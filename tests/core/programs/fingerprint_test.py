"""Computations that differ only in what they close over are told apart."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.programs import compiled
from gossamer.core.programs.fingerprint import fingerprint


def lower_sum(constant):
    def add(x):
        is_key = jnp.issubdtype(constant.dtype, jax.dtypes.prng_key)
        return x + (jax.vmap(jax.random.uniform)(constant) if is_key else constant)

    return jax.jit(add).lower(np.zeros(constant.shape, np.float32))


@pytest.mark.parametrize("size", [4, 4096])
@pytest.mark.parametrize(
    "make",
    [
        lambda size, seed: np.arange(size, dtype=np.float32) + seed,
        lambda size, seed: jnp.arange(size, dtype=jnp.bfloat16) + seed,
        lambda size, seed: jax.random.split(jax.random.key(seed), size),
    ],
    ids=["numpy", "bfloat16", "keys"],
)
def test_closed_over_values_count(make, size):
    first, again, other = (fingerprint(lower_sum(make(size, seed))) for seed in (0, 0, 1))
    assert first is not None
    assert first == again
    assert first != other


@pytest.mark.slow
def test_a_stored_program_serves_only_its_own_closed_over_values(tmp_path, set_jax_cache):
    set_jax_cache(False)  # as in a cluster
    for shift in 0, 1, 0:
        table = np.arange(4096, dtype=np.float32) + shift
        program = compiled.load_lowered(tmp_path, lower_sum(table), jax.devices()[:1])
        np.testing.assert_array_equal(program(np.zeros_like(table)), table)
    assert len(list(tmp_path.rglob("*.program"))) == 2
