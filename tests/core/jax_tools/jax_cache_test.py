"""Only those who have configured a cache are told that it is off, and only once."""

import jax
import pytest

from gossamer.core.jax_tools import jax_cache


@pytest.mark.parametrize("is_configured", [True, False])
def test_turning_it_off_is_told(is_configured, set_jax_cache, caplog, request):
    folder = jax.config.values["jax_compilation_cache_dir"]
    request.addfinalizer(lambda: jax.config.update("jax_compilation_cache_dir", folder))
    jax.config.update("jax_compilation_cache_dir", folder if is_configured else None)
    set_jax_cache(True)
    jax_cache.turn_off("it rains")
    jax_cache.turn_off("it snows")
    assert not jax.config.values["jax_enable_compilation_cache"]
    assert len(caplog.messages) == is_configured
    assert all(folder in x and x.endswith("since it rains.") for x in caplog.messages)
