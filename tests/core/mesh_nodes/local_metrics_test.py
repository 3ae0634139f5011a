"""With `local_metrics`, `diloco` waits once in a round, and trains as it does without them."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

SYNC_EVERY = 4
BATCHES = np.random.default_rng(0).normal(size=(2 * SYNC_EVERY + 1, 16, 32)).astype(np.float32)
BATCHES[2, -1] = np.nan  # in the examples of the second node


def train(local_metrics, has_guard=False):
    mesh = gossamer.make_mesh((2,), ("data",))
    diloco = gossamer.diloco(1e-2, inner="adamw", sync_every=SYNC_EVERY)
    tx = gossamer.across_nodes(optax.chain(optax.clip_by_global_norm(0.1), diloco), mesh)

    def train_step(params, state, ema, batch):
        loss, grads = jax.value_and_grad(lambda w: jnp.mean((batch @ w + batch) ** 2))(params)
        updates, new_state = tx.update(grads, state, params)
        new_params = optax.apply_updates(params, updates)
        new = new_params, new_state, optax.incremental_update(new_params, ema, 0.125)
        if has_guard:
            new = optax.tree.where(jnp.isfinite(loss), new, (params, state, ema))
        return new, loss

    step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch", local_metrics=local_metrics))
    params = jax.device_put(np.zeros((32, 32), np.float32), jax.NamedSharding(mesh, jax.P()))
    carry = params, tx.init(params), params
    for batch in BATCHES:
        carry, loss = step(*carry, batch)
    return carry, loss, gossamer.measure_traffic(step, *carry, BATCHES[0], mesh=mesh)


@pytest.mark.release
def test_local_metrics_remove_the_wait_of_an_ordinary_step_and_change_no_weight():
    (local, own_loss, fewer), (expected, loss, more) = train(True), train(False)
    assert (fewer.ordinary_step_messages, more.ordinary_step_messages) == (0, 1)
    assert (fewer.num_messages, more.num_messages) == (1 / SYNC_EVERY, 1 + 1 / SYNC_EVERY)
    assert gossamer.count_skipped(local[1]).tolist() == [0, 1]
    assert np.all(np.diag(local[2]) < 0)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-6), local, expected)
    first, second = (float(shard.data) for shard in own_loss.addressable_shards)
    assert first != second
    assert (first + second) / 2 == pytest.approx(float(loss), rel=1e-6)


@pytest.mark.slow
def test_a_guard_on_a_local_loss_is_refused():
    with pytest.raises(ValueError, match="Apply the update unconditionally"):
        train(local_metrics=True, has_guard=True)
