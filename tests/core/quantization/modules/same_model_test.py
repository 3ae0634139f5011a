"""Under `quantize` nothing changes but the rounding.

Each seed puts a model together from `idioms`. The oracle is the float model, on weights that were
rounded beforehand, as NumPy rounds them. If activations are rounded, it rounds the inputs of
these weights itself. So both agree up to the order of their sums.
"""

import functools
import pickle

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.linalg
from flax import nnx

import gossamer
from gossamer import testing
from gossamer.core.jax_tools.trees import join, named_leaves
from gossamer.core.quantization._tracing.rotation import draw_signs

from . import idioms
from .idioms import ROWS, WIDTH

X = np.random.default_rng(0).normal(size=(ROWS, WIDTH)).astype(np.float32)
# Ten times the error of float32 in an activation, by which two orders of a sum differ.
JITTER, JITTERED_TRIALS, MAX_DRAWS = 4e-6, 8, 50
CODE_ERROR = 1e-7  # of a rotation in float32, relative to the range of the codes


def empty_memory():
    return idioms.Memory({"values": jnp.zeros((ROWS, WIDTH)), "length": 0}, [])


class Linen:
    """How a program of a library makes, loads and calls its model."""

    make = idioms.LinenModel

    def params(self, model):
        return model.init(jax.random.key(0), X, empty_memory())["params"]

    def call(self, model, params, memory):
        return model.apply({"params": params}, jnp.asarray(X), memory, mutable="statistics")

    def load(self, model, params):
        return model


class Nnx:
    make = idioms.NnxModel

    def params(self, model):
        return nnx.state(model, nnx.Param)

    def load(self, model, params):
        copy = nnx.clone(model)
        nnx.update(copy, params or {})
        return copy

    def call(self, model, params, memory):
        model = self.load(model, params)
        return model(jnp.asarray(X), memory), (nnx.state(model, nnx.BatchStat), model.calls)


class Equinox(Nnx):
    make = idioms.EquinoxModel

    def params(self, model):
        return dict(named_leaves(model))

    def load(self, model, params):
        if params is None:
            return model
        return jax.tree.structure(model).unflatten(params[name] for name, _ in named_leaves(model))

    def call(self, model, params, memory):
        return self.load(model, params)(jnp.asarray(X), memory), ()


def kind_of(path):
    return path.removesuffix("/value").rpartition("/")[2]


def round_matrices(matrices, bits, shift):
    """Rounds ``[..., 32, out]``, which has one group for each output, in the rotated basis."""
    basis = scipy.linalg.hadamard(WIDTH) * draw_signs(WIDTH) / np.sqrt(WIDTH)
    rotated = basis @ np.asarray(matrices, np.float64)
    extreme = np.take_along_axis(rotated, np.abs(rotated).argmax(-2, keepdims=True), -2)
    lowest = -127 if bits == 8 else -(2 ** (bits - 1))
    codes = np.clip(np.round(rotated * lowest / extreme + shift), lowest, 2 ** (bits - 1) - 1)
    return jnp.asarray(basis.T @ (codes * extreme / lowest), jnp.float32)


def round_params(params, bits, shift=0.0):
    """The weights that are to be rounded, by their paths; `shift` is added to unrounded codes."""
    rounded = {}
    for path, x in named_leaves(params):
        if kind_of(path) in idioms.INPUTS_FIRST:
            rounded[path] = round_matrices(x, bits, shift)
        elif kind_of(path) in idioms.INPUTS_LAST:
            rounded[path] = round_matrices(x.T, bits, shift).T
    return {path.removesuffix("/value"): x for path, x in rounded.items()}


def draw_params(random, like, bits):
    """Draws weights of which none lies so near to two codes that float32 may take either."""
    for _ in range(MAX_DRAWS):
        params = jax.tree.map(lambda x: jnp.float32(random.normal(size=x.shape) / 6), like)
        down, up = (round_params(params, bits, sign * 2**bits * CODE_ERROR) for sign in (-1, 1))
        if all(np.array_equal(down[path], up[path]) for path in down):
            return params
    raise AssertionError("every draw had a tie")


def draw_steps(random, is_eager):
    impure = [*idioms.WITH_EFFECTS, *(idioms.EAGER if is_eager else ())]
    pure = random.choice([*idioms.PURE], 3, replace=False).tolist()
    steps = [(idiom, str(random.choice(idioms.TRANSFORMS))) for idiom in pure]
    steps.insert(random.integers(4), (str(random.choice(impure)), ""))
    return tuple(steps)


@pytest.mark.filterwarnings("ignore:.*of the weights stay in float", "ignore:Another module")
@pytest.mark.release
@pytest.mark.parametrize("seed", range(36))
def test_a_model_is_the_float_one_on_rounded_weights(seed):
    random = np.random.default_rng(seed)
    library, is_eager = (Linen(), Nnx(), Equinox())[seed % 3], seed % 2 == 1
    steps, bits = draw_steps(random, is_eager), int(random.choice([3, 4, 8]))
    print(type(library).__name__, steps, bits, f"{is_eager=}")
    plain = library.make(steps)
    model = gossamer.quantize(plain, weight_bits=bits, activation_bits=32)
    assert isinstance(model, type(plain))
    first = library.params(plain)
    if random.random() < 0.5:  # else linen's `init` is never called, as after loading
        chex.assert_trees_all_equal(library.params(model), first, strict=True)
    if random.random() < 0.5:
        model = pickle.loads(pickle.dumps(model))
    checkpoint = draw_params(random, first, bits)

    plain, model = library.load(plain, checkpoint), library.load(model, checkpoint)
    variables = {"params": checkpoint} if isinstance(library, Linen) else None

    def run(model, variables=None, differentiates=True):
        if variables is not None:
            params = variables["params"]
        else:
            params = library.params(model) if differentiates else None

        def loss(params):
            memory = empty_memory()
            outputs, statistics = library.call(model, params, memory)
            assert [*memory.cache] == ["values", "length"]
            return jnp.sin(outputs).sum(), (outputs, statistics, vars(memory))

        function = jax.grad(loss, has_aux=True) if differentiates else loss
        return jax.device_get((function if is_eager else jax.jit(function))(params))

    infer = functools.partial(run, differentiates=False)
    rounded = testing.assert_same_model(run, plain, model, variables, run_packed=infer)
    # Two rotations of 32 terms in float32.
    chex.assert_trees_all_close(rounded, round_params(variables or checkpoint, bits), atol=1e-6)

    for path, width in gossamer.pack_model(model, variables).report.bits.items():
        assert width == (bits if path in rounded else 32)


def draw_checkpoint(random, like, bits, oracle):
    """Returns parameters with which no input lies so near to two codes that the last bit decides.

    The second result is what the `oracle` makes of their rounded values.
    """

    def jitter(x):
        return x * jnp.float32(1 + random.uniform(-JITTER, JITTER, x.shape))

    for _ in range(MAX_DRAWS):
        params = jax.tree.map(lambda x: jnp.float32(random.normal(size=x.shape) / 6), like)
        weights = round_params(params, bits)
        rounded = jax.tree.map_with_path(
            lambda path, x, new=weights: new.get(join(path).removesuffix("/value"), x), params
        )
        expected = oracle(rounded)
        trials = (oracle(jax.tree.map(jitter, rounded)) for _ in range(JITTERED_TRIALS))
        is_close = functools.partial(np.allclose, rtol=1e-4, atol=1e-4)
        if all(jax.tree.all(jax.tree.map(is_close, trial, expected)) for trial in trials):
            return params, expected
    raise AssertionError("no draw is stable")


@pytest.mark.filterwarnings("ignore:.*of the weights stay in float", "ignore:Another module")
@pytest.mark.release
@pytest.mark.parametrize("seed", [10, *range(10), 11])  # 10 has a mask within `nnx.jit`
def test_a_model_is_the_float_one_on_rounded_weights_and_inputs(seed):
    random = np.random.default_rng(100 + seed)
    library, is_eager = (Linen(), Nnx(), Equinox())[seed % 3], seed % 4 == 3
    steps, bits = draw_steps(random, is_eager=False), int(random.choice([3, 4, 8]))
    input_bits = 8 if bits == 8 else int(random.choice([3, 4, 8]))
    print(type(library).__name__, steps, bits, input_bits, f"{is_eager=}")

    def run(model, params):
        memory = empty_memory()
        return library.call(model, params, memory), vars(memory)

    plain = library.make(steps)
    oracle = jax.jit(functools.partial(run, library.make(steps, input_bits)))
    params, expected = draw_checkpoint(random, library.params(plain), bits, oracle)

    def check(model, params):
        function = functools.partial(run, model)
        found = (function if is_eager else jax.jit(function))(params)
        chex.assert_trees_all_close(found, expected, rtol=2e-4, atol=2e-4)  # as assert_same_model

    model = gossamer.quantize(plain, weight_bits=bits, activation_bits=input_bits)
    check(model, params)
    if isinstance(library, Linen):
        check(model, gossamer.pack_model(model, {"params": params}).params["params"])
    else:
        check(gossamer.pack_model(library.load(model, params)).module, None)
