"""Networks that are trained, rounded and run in four bits, beside those in float."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core.quantization.packed.network import deployed
from ...core.quantization.packed.packing import pack_model
from ...core.quantization.pretrained.post_training import quantize_pretrained
from ...core.quantization.qat import quantize
from ...core.quantization.qat_transform import straight_through
from ...core.quantization.tensor import Quantized, matmul
from . import networks
from .check import Devices, Trial, draw_normal

_STEPS = 10
# Together the matrices have 71 MB in four bits, which no GPU up to the H100 keeps in its cache.
_SIZE, _MATRICES = 4096, 8
_SIZE_WITHOUT_ACCELERATOR = 512


def train_and_pack(plain: Any, leading: tuple[int, ...], devices: Devices) -> Trial:
    """Trains a model under `quantize` on ``[*leading, FEATURES]``, and runs it packed."""
    batch = draw_normal(*leading, networks.FEATURES)
    variables, batch = jax.device_put((networks.draw_variables(plain, batch), batch), devices[0])
    model, tx, step = quantize(plain), optax.adamw(1e-3), jax.jit(networks.train_step)
    state = networks.create_state(model, variables, tx)
    state, results = networks.train(step, state, batch, _STEPS)

    small = pack_model(model, state.params)
    results["packed loss"] = jnp.mean((jax.jit(small.apply)(small.params, batch) - batch) ** 2)
    in_float = networks.create_state(plain, variables, tx)
    return Trial(results, lambda: step(state, batch), lambda: step(in_float, batch))


def train_straight_through(devices: Devices) -> Trial:
    """Trains an unchanged model whose optimizer quantizes its weights."""
    model, batch = networks.Perceptron(), draw_normal(256, networks.FEATURES)
    variables, batch = jax.device_put((networks.draw_variables(model, batch), batch), devices[0])
    tx, step = optax.adamw(1e-3), jax.jit(networks.train_step)
    state = networks.create_state(model, variables, straight_through(tx, model.apply, batch))
    state, results = networks.train(step, state, batch, _STEPS)
    in_float = networks.create_state(model, variables, tx)
    return Trial(results, lambda: step(state, batch), lambda: step(in_float, batch))


def round_pretrained(devices: Devices) -> Trial:
    """Rounds a network by GPTQ, and runs it.

    A last bit changes a code and through it all later ones, so two right results differ by as much
    as each differs from float. That distance from float is what they have in common.
    """
    model = networks.Perceptron()
    held_out, *batches = draw_normal(9, 256, networks.FEATURES)
    variables = networks.draw_variables(model, held_out)
    small = quantize_pretrained(model.apply, variables, batches, show_progress=False)
    packed, floats, x = jax.device_put((small.params, variables, held_out), devices[0])
    step = functools.partial(jax.jit(small.apply), packed, x)
    plain_step = functools.partial(jax.jit(model.apply), floats, x)
    outputs = step()
    results = {"error": jnp.linalg.norm(outputs - plain_step()), "norm": jnp.linalg.norm(outputs)}
    return Trial(results, step, plain_step)


def multiply_codes(devices: Devices) -> Trial:
    """Multiplies codes of 8 bits as training does, whose sums must be exact on tensor cores too."""
    random, inputs = np.random.default_rng(0), 2048
    # Large and of one sign, so that the sums need all digits of their accumulators.
    x = random.integers(192, 256, (256, inputs)).astype(np.float32)
    weight = random.integers(96, 128, (inputs, 256)).astype(np.float32)
    x, weight = jax.device_put((x, weight), devices[0])

    @jax.jit
    def multiply(x: jax.Array, weight: jax.Array) -> jax.Array:
        scale = jnp.ones(())
        return matmul(Quantized(x, scale, 8, 255), Quantized(weight, scale, 8, 127))

    step, plain_step = (functools.partial(f, x, weight) for f in (multiply, jax.jit(jnp.matmul)))
    return Trial({"sums": step()}, step, plain_step)


def multiply_packed(rows: int, devices: Devices) -> Trial:
    """Multiplies rows by large packed matrices, as a network does that generates text."""
    size = _SIZE_WITHOUT_ACCELERATOR if jax.default_backend() == "cpu" else _SIZE
    weight, x = draw_normal(size, size), draw_normal(rows, size, seed=1)
    with jax.default_device(jax.devices("cpu")[0]):  # every device gets the same codes
        network = quantize(_multiply_by_each)
        jax.eval_shape(network.apply, [weight], {}, x)
        (packed,) = pack_model(network, [weight]).params

    def bind(function: Any, matrix: Any, x: Any) -> Any:
        matrix, x = jax.device_put((matrix, x), devices[0])
        copies = [jax.tree.map(jnp.copy, matrix) for _ in range(_MATRICES)]
        return functools.partial(jax.jit(function), copies, x)

    half = jnp.float16 if devices[0].platform == "gpu" else jnp.bfloat16  # a T4 lacks bfloat16
    step = bind(deployed(_multiply_by_each), packed, x)
    plain_step = bind(_multiply_by_each, weight.astype(half), x.astype(half))
    return Trial({"products": step()}, step, plain_step)


def _multiply_by_each(weights: list[jax.Array], x: jax.Array) -> jax.Array:
    return jnp.stack([x @ weight for weight in weights])
