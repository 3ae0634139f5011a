"""Arrays are converted as far as `jax.shard_map` demands, and no further."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.jax_tools import varying

DATA = np.arange(6, dtype=np.float32).reshape(2, 3)


def on_mesh(function, in_specs, out_specs, **options):
    mesh = jax.make_mesh((2, 3), ("rows", "columns"), (jax.sharding.AxisType.Auto,) * 2)
    mapped = jax.shard_map(function, mesh=mesh, in_specs=in_specs, out_specs=out_specs, **options)
    return jax.jit(mapped)


@pytest.mark.parametrize("check_vma", [True, False])
def test_a_carry_varies_over_the_axes_that_reach_it_after_several_steps(check_vma):
    def shift(row):
        def body(carry, _):
            first, second, count = carry
            return (row.sum(), first + second, count + 1), None

        return varying.scan(body, (0.0, 0.0, 0), length=3)[0]

    def with_device_axis(row):
        _, second, count = shift(row)
        return second[None], count

    # These specs hold only if nothing varies over "columns", nor the count over "rows".
    mapped = on_mesh(with_device_axis, jax.P("rows"), (jax.P("rows"), jax.P()), check_vma=check_vma)
    second, count = mapped(DATA)
    assert (second.tolist(), count) == ([6, 24], 3)


def test_a_scan_over_nothing_and_a_carry_that_is_overwritten():
    def run(row):
        empty, _ = varying.scan(lambda total, x: (total + x, None), jnp.ones(1), row[0, :0])
        overwritten, _ = varying.scan(lambda _, x: (x, None), row[0, :1], jnp.ones((2, 1)))
        return empty + overwritten

    assert on_mesh(run, jax.P("rows"), jax.P("rows"))(DATA).tolist() == [2, 2]


def test_a_counter_varies_if_the_devices_stop_at_different_times():
    def count_to(limit):
        count = varying.while_loop(lambda count: count < limit[0, 0], lambda count: count + 1, 0)
        assert varying.axes_of(count) == {"rows"}
        return count[None]

    assert on_mesh(count_to, jax.P("rows"), jax.P("rows"))(DATA).tolist() == [0, 3]


def test_an_inner_gradient_is_local_but_for_the_axes_that_the_loss_sums_over():
    def gradient(weight, block):
        def loss(weight):
            return jax.lax.psum(weight * block.sum(), "columns")

        return jax.grad(loss)(varying.like_result(loss, weight))[None]

    mapped = on_mesh(gradient, (jax.P(), jax.P("rows", "columns")), jax.P("rows"))
    assert mapped(1.0, DATA).tolist() == DATA.sum(1).tolist()


def test_nothing_is_traced_twice_without_the_checks():
    calls = []

    def run(row):
        def body(total, x):
            calls.append(x)
            return total + x, None

        return varying.scan(body, jnp.zeros(1), row.reshape(3, 1))[0]

    on_mesh(run, jax.P("rows"), jax.P("rows"), check_vma=False).trace(DATA)
    assert len(calls) == 1
