"""Lists what JAX compiles."""

import contextlib

import jax


@contextlib.contextmanager
def record():
    """Yields a list that receives the name of each compiled function, such as "jit(step)"."""
    names = []

    def listen(event, seconds, fun_name="", **_):
        if event.endswith("backend_compile_duration"):
            names.append(fun_name)

    jax.monitoring.register_event_duration_secs_listener(listen)
    try:
        yield names
    finally:
        jax.monitoring.unregister_event_duration_listener(listen)
