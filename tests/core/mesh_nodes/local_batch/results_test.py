"""With `local_batch`, metrics are those of the whole batch, and so are the random numbers."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import gossamer

from ..programs import make_mesh

pytestmark = pytest.mark.slow

CLASSES = 3
KEY = jax.random.key(0)


def run(results, batch_size=12, num_nodes=2, **options):
    """What `results(rows, running)` gives inside a step, and what it gives by itself."""
    mesh = make_mesh(num_nodes, 1)
    optimizer = gossamer.across_nodes(gossamer.sparse_sgd(1.0, dense=True), mesh)
    rows = np.random.default_rng(0).normal(size=(batch_size, CLASSES)).astype("f4")
    running = {"total": np.float32(100), "count": np.int32(10), "table": np.ones(CLASSES, "i4")}

    def step(weights, state, rows, running):
        updates, state = optimizer.update(jax.grad(lambda w: (rows @ w).mean())(weights), state)
        return weights + updates, state, results(rows, running)

    step = jax.jit(gossamer.per_node(step, mesh, batch="rows", local_batch=True, **options))
    weights = np.zeros(CLASSES, "f4")
    found = step(weights, optimizer.init(weights), rows, running)[2]
    return jax.device_get((found, jax.jit(results)(rows, running)))


def welford(values):
    metric = nnx.metrics.Welford()
    metric.update(values=values)
    return metric.count[...], metric.mean[...]


def by_scan(start, term, parts):
    return jax.lax.scan(lambda total, part: (total + term(part), None), start, parts)[0]


def metrics(rows, running):
    losses, classes, mask = jnp.sin(rows[:, 0]), rows.argmax(1), rows[:, 1] > -0.5
    halves = rows.reshape(-1, CLASSES, 1).swapaxes(0, 1)  # a fixed number of larger parts
    return {
        "mean": losses.mean(),
        "sum": losses.sum(),
        "over_a_constant": losses.sum() / 256,
        "masked": (losses * mask).sum() / (mask.sum() + 1e-8),
        "weighted_rows": (losses / len(rows)).sum(),
        "product": losses @ losses,
        "perplexity": jnp.exp(jax.jit(jnp.mean)(losses)),
        "size": jnp.asarray(len(rows)),
        "count": mask.sum(),
        "extremes": (losses.max(), losses.min(), (losses > 0.9).any(), (losses > -0.7).all()),
        "beside_a_gradient": jax.grad(lambda x: (x, (x * losses).max()), has_aux=True)(1.0)[1],
        "record": jnp.maximum(running["total"] / 1000, losses.max()),
        "running": (running["total"] + losses.sum(), running["count"] + len(rows)),
        "moving": 0.9 * running["total"] + 0.1 * losses.sum(),
        "table": running["table"].at[classes].add(1),
        "of_each_class": jnp.zeros(CLASSES).at[classes].add(losses) / (rows**2).sum(0),
        "welford": welford(losses),
        "rows": (classes, rows.T, rows.ravel()),
        "over_examples": by_scan(0.0, jnp.sum, rows),
        "over_parts": by_scan(0, lambda part: (part > 0).sum(), halves),
        "mean_of_parts": by_scan(0.0, jnp.mean, halves) / CLASSES,
        "running_over_parts": by_scan(running["count"], lambda part: part.size, halves),
        "in_a_branch": jax.lax.cond(running["count"] > 0, losses.sum, lambda: jnp.zeros([])),
        "mapped": jax.lax.map(jnp.sum, rows).sum(),
        "by_slices": jax.lax.fori_loop(0, len(rows), lambda i, n: n + rows[i].sum(), 0.0)
        / len(rows),
        "largest_of_each_class": jax.ops.segment_max(losses, classes, CLASSES),
        "largest_in_a_loop": jax.lax.scan(lambda x, y: (jnp.maximum(x, y), None), -1.0, losses)[0],
    }


@pytest.mark.release
@pytest.mark.parametrize(("batch_size", "num_nodes"), [(12, 3), (2, 2)])
def test_metrics_are_those_of_the_whole_batch(batch_size, num_nodes):
    chex.assert_trees_all_close(*run(metrics, batch_size, num_nodes), rtol=1e-5, atol=1e-6)


@pytest.mark.release
def test_what_examples_compute_together_is_the_mean_of_the_nodes():
    def together(rows):
        contrastive, pooled = jax.nn.logsumexp(rows @ rows.T, 1).mean(), jnp.tanh(rows.sum(0)).sum()
        pairs, size = rows @ rows.T, len(rows)
        return {
            "contrastive": (
                contrastive,
                (jax.nn.logsumexp(pairs, 1).sum() - jnp.trace(pairs)) / size,
            ),
            "pairs": (pairs.sum() / size, (pairs / size).sum(), pairs.sum(1).mean(), pairs.mean()),
            "by_python": sum(rows[i : i + 2].mean() for i in range(0, size, 2)) / (size // 2),
            "others": (pooled, jax.nn.logsumexp(rows), jnp.median(rows), rows[0]),
        }

    (found, rows), _ = run(lambda rows, running: (together(rows), rows))
    first, second = map(together, np.split(rows, 2))
    chex.assert_trees_all_close(
        found, jax.tree.map(lambda x, y: (x + y) / 2, first, second), rtol=1e-5
    )


def test_a_sum_that_cannot_be_followed_is_summed_by_its_name():
    def results(rows, running):
        return {"tokens": sum((row > 0).sum(dtype=float) for row in rows)}

    chex.assert_trees_all_close(*run(results, summed="tokens"))


def test_sums_and_extremes_of_a_shard_map_are_those_of_the_whole_batch():
    def of_shard(rows):
        return jax.lax.psum((len(rows), rows.sum()), "learner"), jax.lax.pmax(rows.max(), "learner")

    specs = {"mesh": make_mesh(2, 1), "in_specs": jax.P("learner"), "out_specs": jax.P()}
    found, expected = run(lambda rows, running: jax.shard_map(of_shard, **specs)(rows))
    chex.assert_trees_all_close(found, expected, rtol=1e-5)


def test_local_metrics_are_estimates_of_the_whole():
    def results(rows, running):
        return rows, (rows.mean(), rows.sum(), running["count"] + (rows > 0).sum())

    (rows, found), _ = run(results, local_metrics=True)
    own = rows[:6]
    expected = own.mean(), 2 * own.sum(), 10 + 2 * (own > 0).sum()
    np.testing.assert_allclose(found, expected, rtol=1e-5)


@pytest.mark.slow
def test_noise_is_that_of_the_unchanged_program():
    def noise(rows, running):
        def layer(x, key):
            return x * jax.random.bernoulli(key, 0.5, x.shape), None

        keys = jax.random.split(KEY, len(rows))
        return {
            "dropout": jax.lax.scan(jax.checkpoint(layer), rows, jax.random.split(KEY))[0],
            "transposed": jax.random.uniform(KEY, rows.shape[::-1]),
            "own_keys": jax.vmap(jax.random.normal)(keys),
            "mapped": jax.lax.map(jax.random.normal, keys),
            "shared": jax.random.normal(KEY, (CLASSES,)),
            "next_key": jax.random.key_data(jax.random.split(KEY)[0]),
        }

    chex.assert_trees_all_close(*run(noise), rtol=1e-6)


@pytest.mark.release
def test_nodes_never_draw_the_same_noise_for_their_examples():
    def noise(rows, running):
        def with_next_key(key, row):
            key, own = jax.random.split(key)
            return key, jax.random.normal(own)

        def of_shard(rows):
            key = jax.random.fold_in(KEY, jax.lax.axis_index("learner"))
            return jax.random.normal(key, (len(rows),))

        by_position = jax.vmap(jax.random.fold_in, (None, 0))(KEY, jnp.arange(len(rows)))
        spec, mesh = jax.P("learner"), make_mesh(2, 1)
        return [
            jax.vmap(jax.random.normal)(by_position),
            jax.vmap(jax.random.normal)(jax.random.split(KEY, len(rows) + 1)[1:]),
            jax.random.gamma(KEY, 2 + 0 * rows[:, 0]),
            jax.lax.scan(with_next_key, KEY, rows)[1],
            jax.random.normal(KEY, (len(rows), len(rows)))[0],
            jax.shard_map(of_shard, mesh=mesh, in_specs=spec, out_specs=spec)(rows),
        ]

    found, _ = run(noise)
    assert [len(set(drawn.tolist())) for drawn in found] == [12] * 6


@pytest.mark.release
def test_nodes_draw_different_poisson_counts():
    found, _ = run(lambda rows, running: jax.random.poisson(KEY, 1000.0, (len(rows),)))
    first, second = np.split(np.asarray(found), 2)
    assert not np.array_equal(first, second)


def test_a_result_for_each_pair_of_examples_is_refused():
    with pytest.raises(ValueError, match=r"result/2 must have a row for each example.*\(6, 6\)"):
        run(lambda rows, running: rows @ rows.T)
