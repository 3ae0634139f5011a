"""Each public pure function works under JAX's own `pmap` and default `shard_map`."""

import contextlib
import inspect
import pkgutil

import jax
import numpy as np
import pytest

from gossamer import testing
from gossamer.testing import mapping

from . import attribution_rows, exemptions, network_rows, physics_rows, speech_rows  # noqa: F401
from .public_names import list_modules, list_names
from .table import ROWS

NUM_DEVICES = 3
IN_AXES = {"own": (0, 0), "shared_first": (None, 0), "shared_second": (0, None)}


@contextlib.contextmanager
def building(name):
    """Gives a row's function, and a function that makes its arguments for some `in_axes`."""
    with jax.enable_x64(ROWS[name].needs_float64):
        functions, *arguments = zip(*map(ROWS[name].build, range(NUM_DEVICES)), strict=True)

        def arrange(in_axes):
            return [
                jax.tree.map(lambda *x: np.stack(x), *of_devices) if axis == 0 else of_devices[0]
                for of_devices, axis in zip(arguments, in_axes, strict=True)
            ]

        yield functions[0], arrange


def list_runs():
    """CI runs the papers' methods with shared weights, where a wrong sum would be silent."""
    for name, row in ROWS.items():
        for sharing in IN_AXES:
            is_in_ci = row.of_paper and sharing == "shared_first"
            marks = pytest.mark.slow if is_in_ci else pytest.mark.release
            yield pytest.param(name, sharing, marks=marks)


@pytest.mark.sampled(0, 12)
@pytest.mark.parametrize("name", ROWS)
def test_a_row_is_traced(name):
    engines = [(mapping.under_shard_map, in_axes) for in_axes in IN_AXES.values()]
    engines.append((mapping.under_pmap, IN_AXES["shared_first"]))
    devices = np.arange(NUM_DEVICES, dtype=np.float32)
    with building(name) as (function, arrange):
        observe = mapping.observer(function, ROWS[name].gradients)
        shapes = [
            jax.eval_shape(wrap(observe, (0, *in_axes), NUM_DEVICES), devices, *arrange(in_axes))
            for wrap, in_axes in engines
        ]
    described = [[(x.shape, x.dtype) for x in jax.tree.leaves(each)] for each in shapes]
    assert described == [described[-1]] * len(engines)


@pytest.mark.parametrize(("name", "sharing"), list(list_runs()))
def test_a_row_gives_the_results_of_a_loop(name, sharing):
    row, in_axes = ROWS[name], IN_AXES[sharing]
    with building(name) as (function, arrange):
        testing.assert_same_as_loop(
            function, *arrange(in_axes), in_axes=in_axes, gradients=row.gradients, **row.tolerances
        )


def test_each_public_function_has_a_row_or_a_reason():
    def identify(names):
        return {id(pkgutil.resolve_name(f"gossamer.{name}")) for name in names}

    in_table = identify(name for row in ROWS.values() for name in row.names)
    exempt = identify(name for names in exemptions.REASONS.values() for name in names.split())
    assert not in_table & exempt

    missing = []
    for module_name, module in list_modules().items():
        for name in list_names(module):
            value = getattr(module, name)
            # Result types and aliases have no example.
            is_public = callable(value) and "Example:" in (inspect.getdoc(value) or "")
            is_module_exempt = id(module) in exempt and not hasattr(module, "__path__")
            if is_public and not is_module_exempt and id(value) not in in_table | exempt:
                missing.append(f"{module_name}.{name}")
    assert not missing, "Add a row for each of these, or a reason to exemptions.py."
