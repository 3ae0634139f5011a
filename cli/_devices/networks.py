"""The networks of the checks, and an ordinary program that trains them to repeat their inputs."""

from collections.abc import Callable
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax.training.train_state import TrainState

from ...speech.networks.lstm import LSTM
from .check import draw_normal

FEATURES = 128


class Perceptron(nn.Module):
    """Two layers on ``[..., FEATURES]``."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Returns outputs in the shape of `x`."""
        return nn.Dense(FEATURES)(nn.gelu(nn.Dense(4 * FEATURES)(x)))


class EqualLayers(nn.Module):
    """Three layers of one shape on ``[..., FEATURES]``, which optimizers stack on accelerators."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Returns outputs in the shape of `x`."""
        return sum((nn.Dense(FEATURES)(x) for _ in range(3)), jnp.zeros_like(x))


class Attention(nn.Module):
    """Self-attention on ``[batch, time, FEATURES]``, in bfloat16."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Returns outputs in the shape of `x`."""
        return nn.MultiHeadAttention(4, dtype=jnp.bfloat16, use_bias=False)(x)


class Recurrent(nn.Module):
    """A bidirectional LSTM in training mode, on ``[batch, time, FEATURES]``."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Returns outputs in the shape of `x`."""
        outputs: Any = LSTM(FEATURES // 2, bidirectional=True)(x, deterministic=False)[0]
        return outputs


def convolution() -> nn.Module:
    """Returns one layer on ``[batch, height, width, FEATURES]``."""
    return nn.Conv(FEATURES, (3, 3))


def draw_variables(model: nn.Module, batch: Any) -> Any:
    """Returns a float model's first variables, of which the device computes nothing."""
    shapes, tree = jax.tree.flatten(jax.eval_shape(model.init, jax.random.key(0), batch))
    scale = np.float32(0.04)  # with which outputs are at most as large as inputs
    return tree.unflatten(scale * draw_normal(*x.shape, seed=i) for i, x in enumerate(shapes, 1))


def create_state(model: nn.Module, variables: Any, tx: optax.GradientTransformation) -> TrainState:
    """Returns the state before the first step."""
    return jax.jit(lambda x: TrainState.create(apply_fn=model.apply, params=x, tx=tx))(variables)


def train_step(state: TrainState, batch: jax.Array) -> tuple[TrainState, jax.Array]:
    """Returns the next state, and the loss."""

    def loss(variables: Any) -> jax.Array:
        return jnp.mean((state.apply_fn(variables, batch) - batch) ** 2)

    value, gradients = jax.value_and_grad(loss)(state.params)
    return state.apply_gradients(grads=gradients), value


def train(
    step: Callable[..., Any], state: Any, batch: jax.Array, num_steps: int
) -> tuple[Any, dict[str, jax.Array]]:
    """Returns the trained state, and the results to compare.

    Weights are not among them: a last bit decides which entry is sent or which code is taken, so
    two right trainings part. Their losses stay together. The loss's descent is compared too, or a
    device that learns little would pass.
    """
    history = []
    for _ in range(num_steps):
        state, loss = jax.block_until_ready(step(state, batch))
        history.append(loss)
    losses = jnp.stack(history)
    return state, {"loss": losses, "descent": losses[:1] - losses}
