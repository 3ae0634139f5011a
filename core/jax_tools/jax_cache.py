"""Turns JAX's persistent compilation cache off, and tells whoever has configured one."""

import logging

import jax
from jax.experimental.compilation_cache import compilation_cache


def turn_off(reason: str) -> None:
    """Turns it off for this process; `reason` completes the message after "since"."""
    if not jax.config.values["jax_enable_compilation_cache"]:
        return
    jax.config.update("jax_enable_compilation_cache", False)
    compilation_cache.reset_cache()  # or JAX would remember that the cache is on
    if folder := jax.config.values["jax_compilation_cache_dir"]:
        # Not by `warnings`, which would fail a correct test suite that treats them as errors.
        logging.getLogger("gossamer").warning(
            "gossamer has turned off JAX's compilation cache (%s) for this process, since %s.",
            folder,
            reason,
        )
