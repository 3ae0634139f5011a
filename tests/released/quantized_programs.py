"""Trainings under `quantize` whose weights are used in the ways on which releases disagree.

Each takes `STEPS` steps, saves its state as users of its library do, and takes as many again.
`write` stores the checkpoint and what came after it; `quantized_programs_test.py` resumes.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
from flax import nnx, serialization

import gossamer
from gossamer.core.quantization import CHANNEL, lsq, pact_plus

STEPS = 2
ROWS, WIDTH, NARROW = 4, 32, 8
TOKENS = np.arange(ROWS * WIDTH // NARROW) * 7
OPTIMIZER = optax.sgd(0.2, momentum=0.9)
CLIPS = gossamer.Policy(((".*shared", lsq(4, CHANNEL)),), ((".*", pact_plus(4)),))
NAMES = [
    *(f"{library}-mixed" for library in ("linen", "nnx", "equinox", "function")),
    *(f"{library}-clips" for library in ("linen", "nnx", "equinox")),
    *(f"{library}-lstm" for library in ("linen", "nnx")),
]
_JITTER = 1e-6  # ten times the rounding of float32, by which processors differ
_JITTERED_TRIALS = 8
_MAX_SEEDS = 100


class Program(NamedTuple):
    """A training program."""

    first_state: Any  # the weights, and the optimizer's state
    step: Callable[[Any, Any], Any]  # of a state and a batch
    predict: Callable[[Any, Any], Any]  # likewise
    pack: Callable[[Any], Any]  # the result of `pack_model` for a state


def multiply_twice(w, x, with_head=True):
    """Multiplies one matrix as it stands, and within `shard_map`."""
    del with_head
    mesh = jax.make_mesh((1,), ("model",), (jax.sharding.AxisType.Auto,), devices=jax.devices()[:1])
    multiply = jax.shard_map(jnp.matmul, mesh=mesh, in_specs=jax.P(), out_specs=jax.P())
    return multiply(jnp.tanh(x @ w["shared"]), w["shared"])


def mix(w, x, with_head=True):
    """Has a sliced and a frozen table, and concatenated, carried and optional weights."""
    x = x + w["positions"][: len(TOKENS)].reshape(x.shape)
    x = x + jax.lax.stop_gradient(w["frozen"])[TOKENS].reshape(x.shape)
    value, gate = jnp.split(x @ jnp.concatenate([w["value"], w["gate"]], axis=1), 2, axis=1)
    x = x + value * jax.nn.sigmoid(gate)

    def layer(carry, _):
        x, kernel = carry
        return (x + jnp.tanh(x @ kernel), kernel), None

    (x, _), _ = jax.lax.scan(layer, (x, w["carried"]), length=1)
    x = multiply_twice(w, x)
    return x @ w["head"] if with_head else x


def draw_arrays(function):
    """The first weights of `mix` or `multiply_twice`."""
    generator = np.random.default_rng(0)
    names = ("shared", "value", "gate", "carried", "head") if function is mix else ("shared",)
    arrays = {name: generator.normal(size=(WIDTH, WIDTH)) / WIDTH**0.5 for name in names}
    if function is mix:
        arrays |= {name: generator.normal(size=(128, NARROW)) for name in ("positions", "frozen")}
    return {name: jnp.asarray(x, jnp.float32) for name, x in arrays.items()}


def draw_batch(seed):
    return np.random.default_rng(seed).normal(size=(ROWS, WIDTH)).astype(np.float32)


class LinenNet(nn.Module):
    function: Callable[..., Any]

    @nn.compact
    def __call__(self, x, with_head=True):
        first = draw_arrays(self.function)
        return self.function(
            {n: self.param(n, lambda _, n=n: first[n]) for n in first}, x, with_head
        )


class NnxNet(nnx.Module):
    def __init__(self, function):
        arrays = draw_arrays(function)
        self.function, self.names = function, tuple(arrays)
        for name, array in arrays.items():
            setattr(self, name, nnx.Param(array))

    def __call__(self, x, with_head=True):
        return self.function({name: getattr(self, name)[...] for name in self.names}, x, with_head)


class EquinoxNet(eqx.Module):
    arrays: dict[str, jax.Array]
    function: Callable[..., Any] = eqx.field(static=True)

    def __call__(self, x, with_head=True):
        return self.function(self.arrays, x, with_head)


class LinenLstm(nn.Module):
    """Its cell concatenates the kernels of its gates."""

    @nn.compact
    def __call__(self, x, with_head=True):
        states = nn.RNN(nn.OptimizedLSTMCell(WIDTH))(x.reshape(ROWS, -1, NARROW))
        return nn.Dense(WIDTH)(states[:, -1])


class NnxLstm(nnx.Module):
    """Its loop carries the cell's kernels."""

    def __init__(self):
        rngs = nnx.Rngs(0)
        self.rnn = nnx.RNN(nnx.OptimizedLSTMCell(NARROW, WIDTH, rngs=rngs), rngs=False)
        self.head = nnx.Linear(WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x, with_head=True):
        zeros = jnp.zeros((ROWS, WIDTH))
        states = self.rnn(x.reshape(ROWS, -1, NARROW), initial_carry=(zeros, zeros))
        return self.head(states[:, -1])


def create_float(name: str) -> Any:
    """The module or function of a name in `NAMES`."""
    library, network = name.split("-")
    if network == "lstm":
        return LinenLstm() if library == "linen" else NnxLstm()
    function = mix if network == "mixed" else multiply_twice
    if library == "equinox":
        return EquinoxNet(draw_arrays(function), function)
    return {"linen": LinenNet, "nnx": NnxNet, "function": lambda x: x}[library](function)


def create(name: str, **options: Any) -> Program:
    """The program of a name in `NAMES`, with further options of `quantize`.

    Its `init` is a call without the head.
    """
    library, network = name.split("-")
    model = gossamer.quantize(create_float(name), CLIPS if network == "clips" else None, **options)
    batch = draw_batch(0)
    if library == "linen":
        variables = jax.jit(lambda: model.init(jax.random.key(0), batch, False))()
        return _train(variables, model.apply, lambda weights: gossamer.pack_model(model, weights))
    if library == "function":
        return _train(
            draw_arrays(mix),
            lambda params, x: model.apply(params, {}, x),
            lambda params: gossamer.pack_model(model, params),
        )
    module = model.init(batch, False)
    if library == "equinox":
        return _train(module, lambda module, x: module(x), gossamer.pack_model)
    graph, weights = nnx.split(module)
    return _train(
        weights,
        lambda weights, x: nnx.merge(graph, weights, copy=True)(x),
        lambda weights: gossamer.pack_model(nnx.merge(graph, weights)),
    )


def _train(weights: Any, apply: Callable[..., Any], pack: Callable[[Any], Any]) -> Program:
    def step(state, batch):
        weights, opt_state = state
        gradients = jax.grad(lambda w: optax.l2_loss(apply(w, batch), batch).mean())(weights)
        updates, opt_state = OPTIMIZER.update(gradients, opt_state)
        return optax.apply_updates(weights, updates), opt_state

    return Program(
        (weights, OPTIMIZER.init(weights)),
        jax.jit(step),
        jax.jit(lambda state, batch: apply(state[0], batch)),
        lambda state: pack(state[0]),
    )


def advance(program: Program, state: Any, batch: Any) -> Any:
    """The state after `STEPS` more steps."""
    for _ in range(STEPS):
        state = program.step(state, batch)
    return state


def save(name: str, path: Path, state: Any) -> None:
    """Saves a state in the usual way of its library."""
    if name.startswith("equinox"):
        eqx.tree_serialise_leaves(path.with_suffix(".eqx"), state)
    elif name.startswith("nnx"):
        with ocp.StandardCheckpointer() as writer:
            writer.save(path.absolute(), state)
    else:
        path.write_bytes(serialization.to_bytes(state))


def restore(name: str, path: Path, like: Any) -> Any:
    """Undoes `save`."""
    if name.startswith("equinox"):
        return eqx.tree_deserialise_leaves(path.with_suffix(".eqx"), like)
    if name.startswith("nnx"):
        with ocp.StandardCheckpointer() as reader:
            return reader.restore(path.absolute(), like)
    return serialization.from_bytes(like, path.read_bytes())


def write() -> None:
    """Writes `quantized/NAME` for each program."""
    for name in NAMES:
        program, folder = create(name), Path("quantized", name)
        trials = (_begin(program, draw_batch(seed)) for seed in range(_MAX_SEEDS))
        state, batch = next(trial for trial in trials if _is_stable(program, *trial))
        folder.mkdir(parents=True)
        save(name, folder / "checkpoint", state)
        outputs, later_outputs = _measure(program, state, batch)
        np.savez(folder / "results.npz", batch=batch, outputs=outputs, later_outputs=later_outputs)
        if name.endswith("clips"):
            program.pack(state).save(folder / "packed.safetensors")


def _begin(program: Program, batch: Any) -> tuple[Any, Any]:
    """Trains on a batch. The momentum keeps half of its bits, so that the archive is small."""
    weights, opt_state = advance(program, program.first_state, batch)
    coarse = jax.tree.map(lambda x: x.astype(jnp.bfloat16).astype(x.dtype), opt_state)
    return (weights, coarse), batch


def _measure(program: Program, state: Any, batch: Any) -> np.ndarray:
    states = state, advance(program, state, batch)
    return np.stack([program.predict(each, batch) for each in states])


def _is_stable(program: Program, state: Any, batch: Any) -> bool:
    """Tells whether no number lies so near to two codes that another processor takes the other."""
    generator, exact = np.random.default_rng(0), _measure(program, state, batch)

    def jitter(array):
        noise = generator.uniform(-_JITTER, _JITTER, array.shape).astype(np.float32)
        return jnp.asarray(np.asarray(array) * (1 + noise))

    trials = (jax.tree.map(jitter, (state, batch)) for _ in range(_JITTERED_TRIALS))
    return all(np.allclose(_measure(program, *x), exact, rtol=0, atol=5e-5) for x in trials)
