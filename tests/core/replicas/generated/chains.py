"""Draws an optimizer from `parts`, trains one layer with it, and compares with its reference."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer

from . import parts
from . import references as ref
from .parts import AXIS, Chain

NUM_STEPS, BATCH_SIZE, NUM_INPUTS, NUM_OUTPUTS = 12, 16, 32, 32
LEARNING_RATE, EMA_STEP = 0.03, 0.25
ENGINES = "vmap", "pmap", "shard_map", "across_nodes", "across_nodes"
# What a step under `across_nodes` does besides the update.
EXTRAS = "nothing", "ema", "where guard", "cond guard", "where guard, ema", "scan"
# Of the largest change of a weight. Float32 leaves about 1e-6, and a float16 scale of Q4_0 1e-4.
TOLERANCE = 2e-4
# A last bit can flip a rounding or a selection; in the 4-bit mean of four replicas, which has exact
# ties, on most data. Such programs get new data until one run agrees. A fault fails on all data.
NUM_TRIES = 40


@dataclasses.dataclass(frozen=True)
class Program:
    """Everything that a seed decides, but the data."""

    exchange: Callable[[parts.Options], Chain]
    options: parts.Options
    is_injected: bool  # whether `optax.inject_hyperparams` builds the exchange in every step
    wrappers: tuple[Callable[[Chain], Chain], ...]  # the innermost first
    overflows: tuple[tuple[int, int, float], ...]  # step, replica, and a value for the gradient
    engine: str
    extras: str

    def build(self) -> Chain:
        """Returns the optimizer, with a reference that has taken no step yet."""
        chain = self.exchange(self.options)
        if self.is_injected:
            tx = optax.inject_hyperparams(self._build_exchange)(LEARNING_RATE)
            chain = chain.wrap(tx, chain.reference)
        for position, wrapper in enumerate(self.wrappers):
            inner, chain = chain, wrapper(chain)
            if wrapper is parts.dense_bias and parts.flatten in self.wrappers[position:]:
                # The one flat array is large, so the bias's own optimizer gets nothing.
                chain = dataclasses.replace(chain, is_dense=inner.is_dense)
        return chain

    def is_bias_frozen(self) -> bool:
        """Tells whether `frozen_bias` gets the bias as an array of its own."""
        deciding = parts.frozen_bias, parts.dense_bias, parts.flatten
        return [x for x in self.wrappers if x in deciding][-1:] == [parts.frozen_bias]

    def _build_exchange(self, learning_rate: jax.Array) -> Any:
        return self.exchange(dataclasses.replace(self.options, learning_rate=learning_rate)).tx

    def __str__(self) -> str:
        options = self.options
        wrappers = ["inject_hyperparams"] * self.is_injected + [x.__name__ for x in self.wrappers]
        step = self.extras if self.engine == "across_nodes" else ""
        return (
            f"{self.exchange.__name__}({options.local.__name__}, {options.topology.__name__}, "
            f"{options.order}, period {options.period}) in {wrappers} on {options.num_replicas} "
            f"replicas under {self.engine}({step}), overflows {self.overflows}"
        )


class Batch(NamedTuple):
    inputs: Any  # [..., examples, NUM_INPUTS]
    targets: Any  # [..., examples, NUM_OUTPUTS]
    spikes: Any  # [..., examples]: 0, or what makes one column of the kernel's gradient overflow


def model(weights, inputs):
    return jnp.tanh(inputs @ weights["kernel"] + weights["bias"][None])


def loss(weights, batch):
    errors = ((model(weights, batch.inputs) - batch.targets) ** 2).sum(axis=1)
    return jnp.mean(errors + batch.spikes * (batch.inputs @ weights["kernel"])[:, 0])


def gradients_by_hand(weights, batch):
    outputs = np.tanh(batch.inputs @ weights["kernel"] + weights["bias"][:, None])
    slopes = 2 * (outputs - batch.targets) * (1 - outputs**2) / BATCH_SIZE
    kernel = batch.inputs.mT @ slopes
    kernel[:, :, 0] += np.mean(batch.inputs * batch.spikes[..., None], axis=1)
    return {"kernel": kernel, "bias": slopes.sum(axis=1)}


def straight_through(inner):
    return parts.straight_through(inner, model, np.ones((1, NUM_INPUTS), np.float32))


def draw_program(seed: int) -> Program:
    generator = np.random.default_rng(seed)

    def pick(choices):
        return choices[generator.integers(len(choices))]

    engine, num_replicas = pick(ENGINES), pick(range(2, 6))
    local, topology = pick(parts.LOCAL_OPTIMIZERS), pick(parts.TOPOLOGIES)
    order, period = pick(["awc", "atc"]), pick([2, 3])
    options = parts.Options(num_replicas, LEARNING_RATE, local, topology, order, period)

    # Accumulation is the most common wrapper, and has hidden the most faults.
    choices = [*parts.WRAPPERS, parts.multi_steps, parts.multi_steps]
    choices += [parts.skip_by_pmax] * (engine != "across_nodes")
    choices = 3 * choices + parts.REFUSED_WRAPPERS
    wrappers = [pick(choices) for _ in range(pick([0, 1, 1, 2, 2, 3]))]
    wrappers += pick([[]] * 6 + [[straight_through]] * 2 + [[straight_through, parts.multi_steps]])

    overflows = []
    # Under `vmap`, this wrapper only logs that replicas fall out of step after an overflow.
    if parts.apply_if_finite not in wrappers:
        for _ in range(pick([0, 1, 1, 2])):
            step, value = pick(range(NUM_STEPS // 2)), pick([np.nan, np.inf])
            replicas = pick([[pick(range(num_replicas))]] * 3 + [range(num_replicas)])
            overflows += [(step, replica, value) for replica in replicas]
    return Program(
        exchange=pick(parts.EXCHANGES),
        options=options,
        is_injected=pick([False, False, True]),
        wrappers=tuple(wrappers),
        overflows=tuple(overflows),
        engine=engine,
        extras=pick(EXTRAS) if engine == "across_nodes" else "nothing",
    )


def draw_data(program: Program, seed: int, attempt: int) -> tuple[ref.Tree, Batch]:
    """Returns the first weights, and batches [steps, replicas, examples, ...]."""
    generator = np.random.default_rng([seed, attempt])
    normal = functools.partial(generator.standard_normal, dtype=np.float32)
    start = {"kernel": normal((NUM_INPUTS, NUM_OUTPUTS)) / 8, "bias": normal(NUM_OUTPUTS) / 8}
    shape = NUM_STEPS, program.options.num_replicas, BATCH_SIZE
    spikes = np.zeros(shape, np.float32)
    for step, replica, value in program.overflows:
        spikes[step, replica, 0] = value
    return start, Batch(normal((*shape, NUM_INPUTS)), normal((*shape, NUM_OUTPUTS)) / 2, spikes)


def train_reference(program: Program, start: ref.Tree, batches: Batch) -> ref.Tree:
    """Returns the last weights of each replica, or their mean for `across_nodes`."""
    chain, is_on_nodes = program.build(), program.engine == "across_nodes"
    # If the state is that of `MultiSteps`, `across_nodes` checks each microbatch before the sum.
    stateful_wrappers = [x for x in program.wrappers if x is not parts.flatten]
    accumulates = stateful_wrappers[-1:] == [parts.multi_steps]
    weights = ref.each(lambda x: np.stack([x] * program.options.num_replicas, dtype=float), start)
    for batch in map(Batch, *batches):
        if "guard" in program.extras and not np.isfinite(batch.spikes).all():
            continue
        with np.errstate(invalid="ignore"):
            gradients = gradients_by_hand(weights, batch)
            if is_on_nodes and chain.is_dense:
                gradients = ref.each(ref.mean, gradients)
            if is_on_nodes and (accumulates or chain.keeps_nan):
                # A frozen array's gradient is left alone, and may still enter a global norm.
                kept = {"bias": gradients["bias"]} if program.is_bias_frozen() else {}
                gradients = ref.finite_or_zero(gradients) | kept
            weights = ref.each(np.add, weights, chain.reference(gradients, weights))
    return ref.each(lambda x: x.mean(axis=0), weights) if is_on_nodes else weights


def map_over_replicas(function, program: Program):
    """Maps a function with JAX's own `vmap`, `pmap` or `shard_map`, at their default settings."""
    if program.engine == "vmap":
        return jax.jit(jax.vmap(function, axis_name=AXIS))
    devices = jax.devices()[: program.options.num_replicas]
    if program.engine == "pmap":
        return jax.pmap(function, AXIS, devices=devices)

    def on_device(*arguments):
        results = function(*jax.tree.map(lambda x: x[0], arguments))
        return jax.tree.map(lambda x: x[None], results)

    mesh, spec = jax.sharding.Mesh(devices, (AXIS,)), jax.P(AXIS)
    return jax.jit(jax.shard_map(on_device, mesh=mesh, in_specs=spec, out_specs=spec))


def mapped_training(program: Program, tx: Any) -> Callable[[ref.Tree, Batch], ref.Tree]:
    def step(weights, state, batch):
        updates, state = tx.update(jax.grad(loss)(weights, batch), state, weights)
        return optax.apply_updates(weights, updates), state

    init, step = jax.vmap(tx.init, axis_name=AXIS), map_over_replicas(step, program)

    def train(start, batches):
        weights = ref.each(lambda x: np.stack([x] * program.options.num_replicas), start)
        carry = weights, init(weights)
        for batch in map(Batch, *batches):
            carry = step(*jax.device_get(carry), batch)  # Host arrays never cause a recompilation.
        return jax.device_get(carry[0])

    return train


def training_across_nodes(program: Program, tx: Any) -> Callable[[ref.Tree, Batch], ref.Tree]:
    mesh = jax.sharding.Mesh(jax.devices()[: program.options.num_replicas], ("data",))
    tx = gossamer.across_nodes(tx, mesh)
    has_ema = "ema" in program.extras

    def step(carry, batch):
        weights, state, ema = carry
        value, gradients = jax.value_and_grad(loss)(weights, batch)
        updates, state = tx.update(gradients, state, weights)
        weights = optax.apply_updates(weights, updates)
        new = weights, state, optax.incremental_update(weights, ema, EMA_STEP) if has_ema else None
        if "where guard" in program.extras:
            return optax.tree.where(jnp.isfinite(value), new, carry)
        if "cond guard" in program.extras:
            return jax.lax.cond(jnp.isfinite(value), lambda: new, lambda: carry)
        return new

    def all_steps(carry, batch):
        return jax.lax.scan(lambda carry, x: (step(carry, x), None), carry, batch)[0]

    # With `lean=True`, the early averages are documented to change the first outer steps.
    options = {"mean_every": None} if program.exchange is parts.lean_local_steps else {}
    run_one = jax.jit(gossamer.per_node(step, mesh, batch="batch", **options))
    run_all = jax.jit(gossamer.per_node(all_steps, mesh, batch="batch", batch_axis=1, **options))

    def train(start, batches):
        batches = Batch(*(x.reshape(NUM_STEPS, -1, *x.shape[3:]) for x in batches))
        carry, ema = jax.device_get((start, tx.init(start), start if has_ema else None)), start
        if program.extras == "scan":
            return jax.device_get(gossamer.mean_model(*run_all(carry, batches)[:2]))
        for batch in map(Batch, *batches):
            carry = jax.device_get(run_one(carry, batch))
            if "guard" not in program.extras or np.isfinite(batch.spikes).all():
                ema = ref.each(lambda old, new: old + EMA_STEP * (new - old), ema, carry[0])
        if has_ema:  # It follows the weights that the steps return.
            assert find_error(carry[2], ema, start) < TOLERANCE, "wrong EMA"
        return jax.device_get(gossamer.mean_model(*carry[:2]))

    return train


def find_error(found: ref.Tree, expected: ref.Tree, start: ref.Tree) -> float:
    """Returns the largest difference, relative to how far the weights have moved."""
    errors = [np.abs(found[name] - expected[name]).max() for name in start]
    moves = [np.abs(expected[name] - start[name]).max() for name in start]
    return np.max(errors) / max(*moves, LEARNING_RATE)


def check(program: Program, seed: int, read_log: Callable[[], str] = lambda: "") -> str:
    """Raises unless a program trains as its reference does, or says why not; returns which."""
    chain, is_on_nodes = program.build(), program.engine == "across_nodes"
    train = (training_across_nodes if is_on_nodes else mapped_training)(program, chain.tx)
    errors = []
    for attempt in range(NUM_TRIES if chain.is_rounded else 1):
        start, batches = draw_data(program, seed, attempt)
        try:
            found = train(start, batches)
        except ValueError as error:
            reason = next((x for x in chain.refusals if x in str(error)), None)
            if reason and (is_on_nodes or reason != parts.NODE_SKIPS):
                return f"refused: {reason}"
            raise
        assert chain.keeps_nan or "stops learning" not in read_log()
        if chain.keeps_nan and program.overflows and not is_on_nodes:
            assert "stops learning" in read_log()
            assert all(np.isfinite(x).all() for x in found.values())
            return "logged: a state before the exchange keeps a NaN"
        errors.append(find_error(found, train_reference(program, start, batches), start))
        if errors[-1] < TOLERANCE:
            return f"right: error {errors[-1]:.0e} on try {attempt + 1}"
    raise AssertionError(f"wrong weights, with relative errors {np.round(errors, 4)}")
