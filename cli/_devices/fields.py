"""The losses of speech recognition, a solver and a sampler of physics."""

import functools

import jax
import numpy as np
import optax

from ...physics import excitons, spins
from ...speech.training.ctc import ctc_loss
from ...speech.training.transducer_loss import transducer_loss
from .check import Devices, Trial, draw_normal


def differentiate_transducer(devices: Devices) -> Trial:
    """Takes the gradient of the RNN-T loss, beside that of a cross-entropy of the same logits."""
    batch, frames, length, vocabulary = 8, 100, 30, 64
    logits = jax.device_put(draw_normal(batch, frames, length + 1, vocabulary), devices[0])
    labels = np.random.default_rng(0).integers(1, vocabulary, (batch, length), np.int32)
    targets = jax.device_put((np.zeros((batch, frames)), labels, np.zeros(labels.shape)))

    @jax.jit
    @jax.value_and_grad
    def step(logits: jax.Array, *targets: jax.Array) -> jax.Array:
        logit_paddings, labels, label_paddings = targets
        return transducer_loss(logits, logit_paddings, labels, label_paddings).mean()

    @jax.jit
    @jax.value_and_grad
    def plain_step(logits: jax.Array) -> jax.Array:
        return -jax.nn.log_softmax(logits)[..., 0].mean()

    loss, gradient = step(logits, *targets)
    results = {"loss": loss, "gradient": gradient}
    return Trial(results, lambda: step(logits, *targets), lambda: plain_step(logits))


def differentiate_ctc(devices: Devices) -> Trial:
    """Takes the gradient of the CTC loss, whose loop an accelerator unrolls, beside optax's."""
    batch, frames, length, vocabulary = 8, 100, 30, 64
    labels = np.random.default_rng(0).integers(1, vocabulary, (batch, length), np.int32)
    targets = np.zeros((batch, frames)), labels, np.zeros(labels.shape)
    inputs = jax.device_put((draw_normal(batch, frames, vocabulary), *targets), devices[0])
    step, plain_step = (
        jax.jit(jax.value_and_grad(lambda *inputs, loss=loss: loss(*inputs).mean()))
        for loss in (ctc_loss, optax.ctc_loss)
    )
    loss, gradient = step(*inputs)
    results = {"loss": loss, "gradient": gradient}
    return Trial(results, lambda: step(*inputs), lambda: plain_step(*inputs))


def solve_exciton(devices: Devices) -> Trial:
    """Solves an exciton in an electric field, in float32, by the device's eigensolver."""
    basis, material = excitons.Basis(16, 4, 0.0), excitons.find("WSe2/hBN")

    @jax.jit
    def solve(field: jax.Array) -> dict[str, jax.Array]:
        state = excitons.solve_exciton(material, field, basis=basis, steps=2)["2s"]
        return {"energy": state.energy, "oscillator strength": state.oscillator_strength}

    step = functools.partial(solve, jax.device_put(np.float32(1), devices[0]))
    return Trial(step(), step)


def sweep_spins(devices: Devices) -> Trial:
    """Draws all spins of a magnet from a heat bath, with the device's random numbers."""
    sampler = spins.heat_bath(spins.SpinModel(spins.Lattice("triangular", (96, 96)), exchange=36.1))
    first, second = jax.device_put(jax.random.split(jax.random.key(0)), devices[0])
    start = jax.jit(lambda key: sampler.init(key, 300.0))(first)
    step = functools.partial(jax.jit(sampler.step), second, start)
    state, _ = step()
    return Trial({"spins": state.spins}, step)
