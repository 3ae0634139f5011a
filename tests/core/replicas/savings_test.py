"""An optimizer that saves nothing between nodes says so while its step is traced."""

import jax
import jax.numpy as jnp
import optax
import pytest

import gossamer

from ..mesh_nodes.programs import make_mesh
from ..mesh_nodes.transforms import ADAMW, TRANSFORMS


def trace(inner):
    mesh = make_mesh(4)
    optimizer = gossamer.across_nodes(inner, mesh)

    def step(weights, state, rows):
        gradient = jax.grad(lambda w: jnp.mean(rows @ w))(weights)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state

    matrix = jax.ShapeDtypeStruct((512, 512), jnp.float32)
    state = jax.eval_shape(optimizer.init, matrix)
    return jax.make_jaxpr(gossamer.per_node(step, mesh, batch="rows"))(matrix, state, matrix)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("ring", "sends 2 times the size of the weights in each step, and dense training 1.5"),
        ("tracking", "gradients as well as weights"),
        ("global_top_k", "hardly smaller"),
    ],
)
def test_the_warning_names_the_cause(name, cause):
    with pytest.warns(UserWarning, match=f"saves no bytes.*{cause}"):
        trace(TRANSFORMS[name](4))


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
def test_rare_gossip_gets_no_warning_and_its_trace_can_be_printed():
    assert "ppermute" in str(trace(gossamer.local_steps(ADAMW, 10, gossamer.topology.ring(4))))
