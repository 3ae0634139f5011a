"""Small training programs as a user writes them, whose checkpoints a release has stored.

Each takes `STEPS` steps, saves its state by orbax, and takes as many again. `write` stores the
checkpoint and what came after it; `user_programs_test.py` resumes with today's code.
"""

import functools
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
from flax import nnx
from flax.training.train_state import TrainState

import gossamer
from gossamer.core.quantization import CHANNEL, pact_plus, sawb_plus

from ..core.mesh_nodes import named_arrays

STEPS = 3  # odd, so that the checkpoint falls between two exchanges, and two rounds of gossip
WIDTH = 32  # A kernel then has 1,024 elements, the fewest that are quantized or compressed.
BATCH = np.random.default_rng(0).normal(size=(8, WIDTH)).astype(np.float32)
TARGETS = BATCH[:, :2]
POLICIES = {
    "default": (),
    "clips": (gossamer.Policy(((".*/kernel", sawb_plus(4, CHANNEL)),), ((".*", pact_plus(4)),)),),
}
"""The arguments of `gossamer.quantize` after the model."""
MOMENTUM = optax.sgd(0.02, momentum=0.9)
OPTIMIZERS = {
    "sparse_adamw": lambda: gossamer.sparse_adamw(1e-2, rate=8),
    "low_rank_adamw": lambda: gossamer.low_rank_adamw(1e-2, rate=16),
    "local_steps": lambda: gossamer.local_steps(MOMENTUM, 2),
    "dpsgd": lambda: gossamer.dpsgd(MOMENTUM, gossamer.topology.ring(2), order="awc"),
}
OPTIMIZERS_SINCE_0_6 = {
    "muloco": lambda: gossamer.muloco(2e-2, rate=15),  # two local steps
    "local_gossip": lambda: gossamer.local_steps(MOMENTUM, 2, gossamer.topology.ring(2)),
    "one_peer": lambda: gossamer.dpsgd(
        MOMENTUM, gossamer.topology.one_peer_exponential(4), order="awc"
    ),
}
OPTIMIZERS_SINCE_0_7 = {
    "lean_muloco": lambda: gossamer.muloco(2e-2, rate=15, balanced=True),
    "lean_overlap_muloco": lambda: gossamer.muloco(2e-2, rate=15, overlap=True),
    "lean_steps": lambda: gossamer.local_steps(MOMENTUM, 2, lean=True),
    "frozen_muloco": lambda: optax.selective_transform(
        gossamer.muloco(2e-2, rate=15), freeze_mask={"hidden": False, "head": True}
    ),
}
OPTIMIZERS_SINCE_0_8 = {
    "diloco": lambda: gossamer.diloco(2e-2, sync_every=2),
    "adamw_diloco": lambda: gossamer.diloco(2e-2, sync_every=2, inner="adamw"),
    "frozen_diloco": lambda: optax.selective_transform(
        gossamer.diloco(2e-2, sync_every=2), freeze_mask={"hidden": False, "head": True}
    ),
}
QUANTIZED = [f"{library}-{policy}" for library in ("linen", "nnx") for policy in POLICIES]
QUANTIZED.append("codes-default")  # trains on from the packed file of "linen-default"
ACROSS_NODES = [f"nodes-{optimizer}" for optimizer in OPTIMIZERS]
ACROSS_NODES_SINCE_0_6 = [f"nodes-{optimizer}" for optimizer in OPTIMIZERS_SINCE_0_6]
SINCE_0_7 = [f"nodes-{optimizer}" for optimizer in OPTIMIZERS_SINCE_0_7]
SINCE_0_7 += ["haliax-lean_steps", "straight-default", "straight-q4_0"]
SINCE_0_8 = [f"nodes-{optimizer}" for optimizer in OPTIMIZERS_SINCE_0_8]
SINCE_0_8 += ["compact-dpsgd", "straight-mxfp4", "straight-nvfp4", "heads-q4_0", "heads-int4"]


class Program(NamedTuple):
    """A training program; its functions take the state."""

    first_state: Any
    step: Callable[[Any], Any]
    predict: Callable[[Any], Any]  # the outputs for `BATCH`
    pack: Callable[[Any], Any] | None = None  # the result of `pack_model`


class Net(nn.Module):
    """Two layers in linen."""

    @nn.compact
    def __call__(self, x):
        hidden = nn.tanh(nn.Dense(WIDTH, name="hidden")(x))
        return nn.Dense(2, name="head")(hidden)


class NnxNet(nnx.Module):
    """The same two layers in nnx."""

    def __init__(self):
        rngs = nnx.Rngs(0)
        self.hidden = nnx.Linear(WIDTH, WIDTH, rngs=rngs)
        self.head = nnx.Linear(WIDTH, 2, rngs=rngs)

    def __call__(self, x):
        return self.head(nnx.tanh(self.hidden(x)))


def create(name: str, release: str | None = None) -> Program:
    """The program of a name in one of the lists above, for the checkpoints of a release."""
    kind, variant = name.split("-")
    makers = {
        "linen": functools.partial(_quantized_linen, release=release),
        "nnx": functools.partial(_quantized_nnx, release=release),
        "codes": _trainable_codes,
        "nodes": _across_nodes,
        "compact": _across_nodes,
        "haliax": _with_named_arrays,
        "straight": functools.partial(_straight_through, release=release),
        "heads": _joined_heads,
    }
    return makers[kind](variant)


def advance(program: Program, state: Any) -> Any:
    """The state after `STEPS` more steps."""
    for _ in range(STEPS):
        state = jax.block_until_ready(program.step(state))
    return state


def write(names: Sequence[str]) -> None:
    """Writes `programs/NAME` for each program; it needs four devices."""
    sys.modules["haliax"] = named_arrays
    for name in names:
        program, folder = create(name), Path("programs", name).absolute()
        state = advance(program, program.first_state)
        with ocp.StandardCheckpointer() as writer:
            writer.save(folder / "checkpoint", state)
        if program.pack is not None:
            program.pack(state).save(folder / "packed.safetensors")
        np.save(folder / "outputs.npy", program.predict(state))
        np.save(folder / "later_outputs.npy", program.predict(advance(program, state)))


def _create_state(model: Any, optimizer: Any, sharding: Any = None) -> TrainState:
    params = jax.device_put(jax.jit(model.init)(jax.random.key(0), BATCH)["params"], sharding)
    return TrainState.create(apply_fn=model.apply, params=params, tx=optimizer)


def _linen_step(state: TrainState, batch: Any) -> TrainState:
    inputs, targets = batch

    def loss(params):
        return optax.l2_loss(state.apply_fn({"params": params}, inputs), targets).mean()

    return state.apply_gradients(grads=jax.grad(loss)(state.params))


def _quantized_linen(policy: str, release: str | None) -> Program:
    model = gossamer.quantize(Net(), *POLICIES[policy], release=release)
    return Program(
        _create_state(model, MOMENTUM),
        jax.jit(lambda state: _linen_step(state, (BATCH, TARGETS))),
        jax.jit(lambda state: model.apply({"params": state.params}, BATCH)),
        lambda state: gossamer.pack_model(model, {"params": state.params}),
    )


def _quantized_nnx(policy: str, release: str | None) -> Program:
    first = gossamer.quantize(NnxNet(), *POLICIES[policy], release=release).init(BATCH)
    graph, first_state = nnx.split((first, nnx.Optimizer(first, MOMENTUM, wrt=nnx.Param)))

    def step(state):
        module, optimizer = nnx.merge(graph, state)
        gradients = nnx.grad(lambda net: optax.l2_loss(net(BATCH), TARGETS).mean())(module)
        optimizer.update(module, gradients)
        return nnx.state((module, optimizer))

    return Program(
        first_state,
        jax.jit(step),
        jax.jit(lambda state: nnx.merge(graph, state)[0](BATCH)),
        lambda state: gossamer.pack_model(nnx.merge(graph, state)[0]),
    )


def _trainable_codes(policy: str) -> Program:
    small = gossamer.load_pretrained(f"programs/linen-{policy}/packed.safetensors", Net())
    params = gossamer.trainable(small.params)["params"]
    return Program(
        TrainState.create(apply_fn=small.apply, params=params, tx=optax.sgd(0.02)),
        jax.jit(lambda state: _linen_step(state, (BATCH, TARGETS))),
        jax.jit(lambda state: small.apply({"params": state.params}, BATCH)),
        lambda state: gossamer.pack_model(small, {"params": state.params}),
    )


def _straight_through(policy: str, release: str | None) -> Program:
    def apply(params, x):
        return Net().apply({"params": params}, x)

    options = {} if policy == "default" else {"policy": getattr(gossamer, policy)()}
    optimizer = gossamer.straight_through(MOMENTUM, apply, BATCH, release=release, **options)
    return Program(
        _create_state(Net(), optimizer),
        jax.jit(lambda state: _linen_step(state, (BATCH, TARGETS))),
        jax.jit(lambda state: apply(state.params, BATCH)),
        lambda state: gossamer.pack_model(optimizer, state.opt_state),
    )


def join_heads(params: Any, x: Any) -> Any:
    """Multiplies along two axes, whose order in the groups of `q4_0` changed with release 0.8.0."""
    heads = jax.numpy.stack([x * factor for factor in (1, -1, 0.5, 2)], axis=1)
    return jax.numpy.einsum("TNH,NHD->TD", heads, params["output"])


def _joined_heads(policy: str) -> Program:
    network = gossamer.quantize(join_heads, getattr(gossamer, policy)(), release="0.8.0")
    weights = np.random.default_rng(1).normal(0, 0.1, (4, WIDTH, 8)).astype(np.float32)

    def step(params):
        gradients = jax.grad(lambda params: optax.l2_loss(network(params, BATCH)).mean())(params)
        return optax.apply_updates(params, optax.tree.scale(-0.02, gradients))

    return Program(
        {"output": weights},
        jax.jit(step),
        jax.jit(lambda params: network(params, BATCH)),
        lambda params: gossamer.pack_model(network, params),
    )


def _with_named_arrays(optimizer_name: str) -> Program:
    """Needs `named_arrays` as the module "haliax"."""

    def init(key, x):
        def name(array):
            return named_arrays.NamedArray(array, ("inputs", "outputs")[-array.ndim :])

        return jax.tree.map(name, Net().init(key, x))

    def apply(variables, x):
        arrays = jax.tree.map(lambda named: named.array, variables, is_leaf=named_arrays.is_named)
        return Net().apply(arrays, x)

    return _across_nodes(optimizer_name, SimpleNamespace(init=init, apply=apply))


def _across_nodes(optimizer_name: str, model: Any = None) -> Program:
    model = model or Net()
    automatic = (jax.sharding.AxisType.Auto,) * 2
    shape = (4, 1) if optimizer_name == "one_peer" else (2, 2)  # it changes its peer from four on
    mesh = jax.make_mesh(shape, ("learner", "fsdp"), automatic, devices=jax.devices()[:4])
    optimizers = OPTIMIZERS | OPTIMIZERS_SINCE_0_6 | OPTIMIZERS_SINCE_0_7 | OPTIMIZERS_SINCE_0_8
    optimizer = gossamer.across_nodes(optimizers[optimizer_name](), mesh)
    step = jax.jit(gossamer.per_node(_linen_step, mesh, batch="batch"))

    def predict(state):
        return model.apply({"params": gossamer.mean_model(state.params, state.opt_state)}, BATCH)

    def onto_mesh(leaf):  # Counters begin on one device, where orbax would restore and pin them.
        is_astray = isinstance(leaf, jax.Array) and len(leaf.devices()) == 1
        return jax.device_put(leaf, jax.NamedSharding(mesh, jax.P())) if is_astray else leaf

    first_state = _create_state(model, optimizer, jax.NamedSharding(mesh, jax.P("fsdp")))
    first_state = jax.tree.map(onto_mesh, first_state)
    return Program(first_state, lambda state: step(state, (BATCH, TARGETS)), predict)
