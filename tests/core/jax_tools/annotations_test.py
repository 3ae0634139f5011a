"""Weights with flax's sharding annotations get `sparse_adamw` wherever they get `optax.adamw`."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import gossamer
from gossamer.core.jax_tools import annotations

from ..mesh_nodes.programs import make_mesh


def test_logical_names_and_other_axes_are_no_known_sharding():
    box = nn.Partitioned(np.zeros((2, 2, 2)), ("embed", ("node", "fsdp"), None))
    assert annotations.known_spec(box, ("fsdp",)) == jax.P(None, "fsdp", None)
    assert annotations.known_spec(np.zeros(2), ("fsdp",)) == jax.P()


@pytest.mark.slow
def test_moments_of_rows_and_columns_are_sharded_in_linen():
    def init():
        kernel = nn.Partitioned(jnp.zeros((64, 64)), ("fsdp", "tensor"))
        return gossamer.sparse_adamw(1e-3).init({"kernel": kernel})

    shardings = nn.get_sharding(jax.eval_shape(init), make_mesh(2, 2, 2))
    moments = jax.jit(init, out_shardings=shardings)()[1].inner_states["compressed"].inner_state
    shards = [x.addressable_shards[0].data.shape for x in jax.tree.leaves(moments[1:])]
    assert shards == [(32, 1), (1, 32)]


@pytest.mark.release
def test_an_annotated_module_of_nnx_gets_an_optimizer_and_keeps_its_annotation():
    with jax.set_mesh(make_mesh(2, 2)):
        metadata = {"out_sharding": ("fsdp", None)}
        model = nnx.Linear(64, 64, kernel_metadata=metadata, rngs=nnx.Rngs(0))
        optimizer = nnx.Optimizer(model, gossamer.sparse_adamw(1e-3), wrt=nnx.Param)
    assert optimizer.opt_state[0].residual["kernel"].addressable_shards[0].data.shape == (32, 64)
    assert annotations.names_of(model.kernel) == ("fsdp", None)


def test_a_single_element_is_unsharded_under_every_key_of_nnx():
    keys = "out_sharding", "sharding_names", "sharding", "optimizer_sharding"
    plain = nnx.Param(np.zeros((4, 1)))
    metadata = plain.get_metadata() | dict.fromkeys(keys, ("fsdp", "tensor"))
    corrected = annotations.unshard_single_elements(plain.from_metadata(np.zeros((4, 1)), metadata))
    assert [corrected.get_metadata()[key] for key in keys] == [("fsdp", None)] * 4
