"""States of distributed optimizers that releases stored, for `stored_optimizers_test.py`.

Each program takes `STEPS` steps, saves its state, and takes as many again. Its name is the kind of
loop and a key of `OPTIMIZERS`:

nodes-NAME      `across_nodes` and `per_node` on two nodes, saved by orbax
pmap-NAME       `train_step` under ``jax.pmap`` on four devices, saved by orbax
fit-NAME        the same replicas, saved as the run folders of `fit` are
"""

import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp

import gossamer
from gossamer import speech
from gossamer.core.gossip import gradient_params
from gossamer.core.runs import checkpoint

STEPS = 5  # in the middle of a round of two or three steps
BATCH = np.random.default_rng(0).normal(size=(8, 3, 16)).astype(np.float32)
MOMENTUM = optax.sgd(0.1, momentum=0.9)


class AverageState(NamedTuple):
    """State of `moving_average`."""

    ema: Any


def moving_average():
    """Returns a transform that keeps an exponential moving average of the parameters."""

    def update(updates, state, params):
        new_params = optax.apply_updates(params, updates)
        return updates, AverageState(optax.incremental_update(new_params, state.ema, 0.5))

    return optax.GradientTransformation(lambda x: AverageState(jax.tree.map(jnp.copy, x)), update)


def with_frozen_head(optimizer):
    return optax.selective_transform(optimizer, freeze_mask={"hidden": False, "head": True})


# Each accepts the number of replicas, and further arguments for gossamer's optimizer.
OPTIMIZERS = {
    "ema": lambda n: optax.chain(gossamer.local_steps(MOMENTUM, 2), moving_average()),
    "delay_by_one": lambda n: gossamer.delay_by_one(MOMENTUM, n, form="B"),
    "frozen_local_steps": lambda n: with_frozen_head(gossamer.local_steps(MOMENTUM, 2)),
    "dpsgd": lambda n, **options: gossamer.dpsgd(MOMENTUM, gossamer.topology.ring(n), **options),
    "muloco": lambda n: gossamer.muloco(1e-2, rate=20),  # three local steps
    "overlap_muloco": lambda n: gossamer.muloco(1e-2, rate=20, overlap=True),
    "frozen_muloco": lambda n: with_frozen_head(gossamer.muloco(1e-2, rate=20)),
    "overlap_diloco": lambda n: gossamer.diloco(1e-2, sync_every=2, overlap=True),
    "one_bit": lambda n: gossamer.diloco(1e-2, sync_every=2, bits=1),
    "dblstm": lambda n, **options: gossamer.diloco(1e-2, sync_every=2, **options),
}
NAMES = [f"nodes-{name}" for name in OPTIMIZERS if name != "overlap_diloco"]
NAMES += ["pmap-dpsgd", "pmap-muloco", "fit-muloco", "fit-dblstm"]
NAMES_OF_0_11 = ["nodes-overlap_diloco", "nodes-muloco", "nodes-ema", "pmap-dpsgd"]


class Program(NamedTuple):
    """A training program; its functions accept the state."""

    first_state: Any
    step: Callable[[Any], Any]
    predict: Callable[[Any], Any]  # the outputs of the mean model for `BATCH`


def create_model(optimizer_name):
    """Returns the initial parameters, and the function from parameters and inputs to outputs."""
    generator = np.random.default_rng(1)

    def draw(shape):
        return generator.normal(0, 0.25, shape).astype(np.float32)

    if optimizer_name != "dblstm":
        params = {"hidden": draw((16, 16)), "head": draw((16, 8))}
        return params, lambda params, x: jnp.tanh(x @ params["hidden"]) @ params["head"]

    model = speech.AcousticModel(speech.AcousticModelConfig(layers=1, size=2, bottleneck=8), 8)
    shapes = jax.eval_shape(model.init, jax.random.key(0), BATCH, np.zeros(BATCH.shape[:2]))
    params = jax.tree.map(lambda x: draw(x.shape), shapes)
    return params, lambda params, x: model.apply(params, x, jnp.zeros(x.shape[:2]))


def create(name, **options):
    """Returns the program of one of `NAMES`; `options` go to its optimizer."""
    kind, optimizer_name = name.split("-")
    params, apply = create_model(optimizer_name)
    optimizer = OPTIMIZERS[optimizer_name](2 if kind == "nodes" else 4, **options)

    def loss(params, batch):
        return optax.l2_loss(apply(params, batch), batch[..., :8]).mean()

    loop = _across_nodes if kind == "nodes" else _under_pmap
    first_state, step, average = loop(optimizer, params, loss)
    return Program(first_state, step, lambda state: jax.jit(apply)(average(state), BATCH))


def _across_nodes(inner, params, loss):
    automatic = (jax.sharding.AxisType.Auto,)
    mesh = jax.make_mesh((2,), ("learner",), automatic, devices=jax.devices()[:2])
    optimizer = gossamer.across_nodes(inner, mesh)

    def train_step(params, opt_state, batch):
        gradients = jax.grad(loss)(gradient_params(opt_state, params), batch)
        updates, opt_state = optimizer.update(gradients, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch"))
    params = jax.device_put(params, jax.NamedSharding(mesh, jax.P()))
    first_state = params, optimizer.init(params)
    return first_state, lambda state: step(*state, BATCH), lambda x: gossamer.mean_model(*x)


def _under_pmap(optimizer, params, loss):
    def with_metrics(params, batch, key):
        return loss(params, batch), {}

    step = jax.pmap(gossamer.train_step(with_metrics, optimizer, axis_name="learner"), "learner")
    first_state = gossamer.init_state(params, optimizer, jax.random.key(0), num_learners=4)
    batches = BATCH.reshape(4, 2, *BATCH.shape[1:])
    return first_state, lambda state: step(state, batches)[0], lambda x: gossamer.average(x.params)


def advance(program, state):
    """Returns the state after `STEPS` more steps."""
    for _ in range(STEPS):
        state = jax.block_until_ready(program.step(state))
    return state


def write(release, names):
    """Writes `optimizers/NAME` for each program, and their archive; it needs four devices."""
    for name in names:
        program, folder = create(name), Path("optimizers", name).absolute()
        state = advance(program, program.first_state)
        if name.startswith("fit"):
            checkpoint.save(folder / "checkpoints", STEPS, state)
        else:
            with ocp.StandardCheckpointer() as writer:
                writer.save(folder / "checkpoint", state)
        np.save(folder / "outputs.npy", program.predict(state))
        np.save(folder / "later_outputs.npy", program.predict(advance(program, state)))
    _pack(release)


def _pack(release):
    """Writes the archive, without the paths and the user of this machine."""
    for mark in Path("optimizers").rglob("commit_success.txt"):
        mark.write_text(mark.read_text().replace(f"{Path.cwd()}/", ""))

    def without_owner(member):
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(f"optimizers-{release}.tar.xz", "w:xz") as archive:
        archive.add("optimizers", filter=without_owner)
