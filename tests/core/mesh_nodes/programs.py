"""Programs of `jax.jit` and shardings as people write them, with the changed lines optional.

Each takes an optimizer and a mesh whose first axis is "learner". With `dense` it is left as it was.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from flax.training.train_state import TrainState

import gossamer
from gossamer.core.jax_tools import global_arrays

VOCABULARY, WIDTH, BATCH, LENGTH = 256, 256, 16, 4


class Program(NamedTuple):
    mesh: jax.sharding.Mesh
    step: Any  # jitted; takes the state's parts and a batch
    state: tuple
    advance: Callable  # (state, what the step returned) -> (state, metrics)
    weights: Callable  # state -> tree of arrays
    rows: tuple = ("learner", "fsdp")  # the axes that a batch is sharded over

    def batch(self, number):
        """Tokens that count upwards, which a model can learn."""
        first = np.random.default_rng(number).integers(0, 32, (BATCH, 1), np.int32)
        rows = jax.P(self.rows)
        return global_arrays.put(
            first + np.arange(LENGTH + 1, dtype=np.int32), jax.NamedSharding(self.mesh, rows)
        )

    def train(self, steps, state=None):
        """The state after the steps of these numbers, and their metrics."""
        state, history = self.state if state is None else state, []
        with jax.set_mesh(self.mesh):
            for number in steps:
                result = jax.block_until_ready(self.step(*state, self.batch(number)))
                state, metrics = self.advance(state, result)
                history.append(metrics)
        return state, history

    def traffic(self):
        with jax.set_mesh(self.mesh):
            return gossamer.measure_traffic(self.step, *self.state, self.batch(0), mesh=self.mesh)


def make_mesh(*sizes, kind="Auto", devices=None):
    names = ("learner", "fsdp", "tensor")[: len(sizes)]
    types = (getattr(jax.sharding.AxisType, kind),) * len(sizes)
    devices = np.reshape((devices or jax.devices())[: np.prod(sizes)], sizes)
    return jax.sharding.Mesh(devices, names, axis_types=types)


def cross_entropy(logits, tokens):
    chosen = jax.nn.one_hot(tokens[:, 1:], VOCABULARY)
    return -jnp.sum(chosen * jax.nn.log_softmax(logits.astype(jnp.float32)), axis=-1)


def plain_weights(dtype=jnp.float32):
    draw = np.random.default_rng(0).normal
    shapes = {"table": (VOCABULARY, WIDTH), "out": (WIDTH, VOCABULARY), "bias": (VOCABULARY,)}
    return {name: draw(0, 0.1, shape).astype(dtype) for name, shape in shapes.items()}


def plain_loss(weights, tokens):
    hidden = jnp.tanh(
        jax.nn.one_hot(tokens[:, :-1], VOCABULARY, dtype=weights["out"].dtype) @ weights["table"]
    )
    return cross_entropy(hidden @ weights["out"] + weights["bias"][None, None], tokens).mean()


def plain_step(optimizer, weights, state, tokens):
    loss, gradients = jax.value_and_grad(plain_loss)(weights, tokens)
    updates, state = optimizer.update(gradients, state, weights)
    return optax.apply_updates(weights, updates), state, {"loss": loss}


def functional(state, result):
    return result[:-1], result[-1]


def plain(optimizer, mesh, *, dense=False, spec=(), dtype=jnp.float32, **options):
    """Dictionaries without annotations, whose matrices are placed by `spec`."""
    sharding = jax.NamedSharding(mesh, jax.P(*spec))
    everywhere = jax.NamedSharding(mesh, jax.P())
    weights = {
        name: global_arrays.put(array, sharding if array.ndim == 2 else everywhere)
        for name, array in plain_weights(dtype).items()
    }
    if not dense:
        optimizer = gossamer.across_nodes(optimizer, mesh)
    step = functools.partial(plain_step, optimizer)
    if not dense:
        step = gossamer.per_node(step, mesh, batch="tokens", **options)
    with jax.set_mesh(mesh):
        state = weights, optimizer.init(weights)
    return Program(mesh, jax.jit(step, donate_argnums=(0, 1)), state, functional, lambda x: x[0])


class Block(nn.Module):
    start: Callable

    @nn.compact
    def __call__(self, x, _):
        dense = nn.Dense(WIDTH, kernel_init=self.start, use_bias=False, dtype=jnp.bfloat16)
        return x + jnp.tanh(dense(x)), None


class LinenModel(nn.Module):
    is_annotated: bool

    @nn.compact
    def __call__(self, tokens):
        def start(*names):
            normal = nn.initializers.normal(0.05)
            return nn.with_partitioning(normal, names) if self.is_annotated else normal

        embed = nn.Embed(VOCABULARY, WIDTH, jnp.bfloat16, embedding_init=start(None, "fsdp"))
        layers = nn.scan(
            Block,
            variable_axes={"params": 0},
            split_rngs={"params": True},
            length=2,
            metadata_params={nn.PARTITION_NAME: None},
        )
        x, _ = layers(start("fsdp", None))(embed(tokens), None)
        return embed.attend(nn.RMSNorm()(x))


def linen(optimizer, mesh, *, dense=False, is_annotated=True, is_abstract=False):
    """A `TrainState` of annotated weights under `scan`, in bfloat16, with shardings of its own."""
    model = LinenModel(is_annotated)
    optimizer = optax.MultiSteps(optax.chain(optax.clip_by_global_norm(1.0), optimizer), 2)
    if not dense:
        optimizer = gossamer.across_nodes(optimizer, mesh)

    def init():
        params = model.init(jax.random.key(0), jnp.zeros((1, LENGTH), int))["params"]
        return TrainState.create(apply_fn=model.apply, params=params, tx=optimizer)

    def step(state, tokens):
        tokens = jax.lax.with_sharding_constraint(tokens, jax.NamedSharding(mesh, jax.P("fsdp")))

        def loss_of(params):
            return cross_entropy(state.apply_fn({"params": params}, tokens[:, :-1]), tokens).mean()

        loss, gradients = jax.value_and_grad(loss_of)(state.params)
        so_far = jax.tree.map(jnp.add, state.opt_state.acc_grads, gradients)
        metrics = {
            "loss": loss,
            "norm": optax.tree.norm(so_far),
            "updates": state.opt_state.gradient_step,
            "tokens": jnp.sum(tokens >= 0),
        }
        return state.apply_gradients(grads=gradients), metrics

    if not dense:
        step = gossamer.per_node(step, mesh, batch=1, summed="tokens")
    shardings = nn.get_sharding(jax.eval_shape(init), mesh)
    everywhere = jax.NamedSharding(mesh, jax.P())
    step = jax.jit(step, out_shardings=(shardings, everywhere), donate_argnames="state")
    init = jax.jit(init, out_shardings=shardings)
    state = init.eval_shape() if is_abstract else init()
    return Program(mesh, step, (state,), functional, lambda x: nn.unbox(x[0].params))


class NnxModel(nnx.Module):
    def __init__(self, is_explicit, rngs):
        def linear(*names):
            metadata = {"out_sharding": names}
            return nnx.Linear(WIDTH, WIDTH, use_bias=False, kernel_metadata=metadata, rngs=rngs)

        metadata = {"out_sharding": ("tensor", "fsdp")}
        self.embed = nnx.Embed(VOCABULARY, WIDTH, embedding_metadata=metadata, rngs=rngs)
        self.first, self.second = linear("fsdp", "tensor"), linear("tensor", "fsdp")
        self.norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.sharded = {"out_sharding": jax.P("fsdp")} if is_explicit else {}

    def __call__(self, tokens):
        x = self.embed(tokens, **self.sharded)
        x += self.second(jnp.tanh(self.first(x, **self.sharded)), **self.sharded)
        return self.embed.attend(self.norm(x), **self.sharded)


def with_nnx(optimizer, mesh, *, dense=False, jit=nnx.jit, is_abstract=False):
    """Modules with FSDP and tensor axes, metrics, and a result for each example.

    Under `nnx.jit` they change in place; under `jax.jit` the step returns their state.
    """
    if not dense:
        optimizer = gossamer.across_nodes(optimizer, mesh)

    def create():
        model = NnxModel(bool(mesh.explicit_axes), nnx.Rngs(0))
        metrics = nnx.MultiMetric(loss=nnx.metrics.Average("loss"))
        return model, nnx.Optimizer(model, optimizer, wrt=nnx.Param), metrics

    with jax.set_mesh(mesh):
        state = jax.eval_shape(create) if is_abstract else create()

    def step(model, optimizer, metrics, tokens):
        def loss_of(model):
            losses = cross_entropy(model(tokens[:, :-1]), tokens).mean(axis=1)
            return losses.mean(), losses

        gradients, losses = nnx.grad(loss_of, has_aux=True)(model)
        optimizer.update(model, gradients)
        metrics.update(loss=losses)
        return losses, None if jit is nnx.jit else nnx.state((model, optimizer, metrics))

    def advance(state, result):
        losses, changed = result
        if changed is not None:
            nnx.update(state, changed)
        count = state[2].loss.count[...]
        return state, {"loss": losses.mean(), "losses": losses, "count": count} | {
            "running": state[2].compute()["loss"]
        }

    if not dense:
        step = gossamer.per_node(step, mesh, batch="tokens")
    program = Program(mesh, jit(step), state, advance, lambda x: nnx.to_pure_dict(nnx.state(x[0])))
    return program._replace(rows=("fsdp",)) if mesh.explicit_axes else program


def equinox(optimizer, mesh, *, dense=False):
    """A module with functions among its leaves, under `eqx.filter_jit`."""
    model = eqx.nn.MLP(VOCABULARY, VOCABULARY, WIDTH, 1, key=jax.random.key(0))
    model = eqx.filter_shard(model, jax.NamedSharding(mesh, jax.P()))
    if not dense:
        optimizer = gossamer.across_nodes(optimizer, mesh)

    def step(model, state, tokens):
        def loss_of(model):
            inputs = jax.nn.one_hot(tokens[:, :-1], VOCABULARY)
            return cross_entropy(jax.vmap(jax.vmap(model))(inputs), tokens).mean()

        loss, gradients = eqx.filter_value_and_grad(loss_of)(model)
        updates, state = optimizer.update(gradients, state, model)
        return eqx.apply_updates(model, updates), state, {"loss": loss}

    if not dense:
        step = gossamer.per_node(step, mesh, batch="tokens")
    state = model, optimizer.init(eqx.filter(model, eqx.is_array))
    arrays = functools.partial(eqx.filter, filter_spec=eqx.is_array)
    return Program(mesh, eqx.filter_jit(step), state, functional, lambda x: arrays(x[0]))


def train_learners(optimizer, program, num_steps):
    """The weights [learners, ...] that `parallelize` makes of the batches of a plain program."""
    number = program.mesh.shape["learner"]
    step = gossamer.parallelize(functools.partial(plain_step, optimizer), number)
    state = gossamer.replicate((plain_weights(), optimizer.init(plain_weights())), number)
    for i in range(num_steps):
        *state, _ = step(*state, np.asarray(program.batch(i)).reshape(number, -1, LENGTH + 1))
    return state[0]
