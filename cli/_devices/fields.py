"""Losses, a network and a search of speech recognition; a solver and a sampler of physics."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core.quantization.qat import quantize
from ...physics import excitons, spins
from ...speech.config.hybrid import AcousticModelConfig
from ...speech.decoding.beam import beam_search
from ...speech.networks.acoustic_model import AcousticModel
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


def differentiate_lstm(policy: str | None, devices: Devices) -> Trial:
    """Takes the gradient of a DBLSTM on padded rows, in float or under a named policy."""
    batch, frames, classes = 8, 23, 16  # an accelerator unrolls two blocks, and one frame more
    features = draw_normal(batch, frames, 64)
    paddings = np.float32(np.arange(frames) >= np.linspace(frames, 9, batch)[:, None])
    plain = AcousticModel(AcousticModelConfig(layers=2, size=64, bottleneck=32, dropout=0), classes)
    model = plain if policy is None else quantize(plain, policy)
    with jax.default_device(jax.devices("cpu")[0]):  # so that each device gets the same weights
        variables = jax.jit(model.init)(jax.random.key(0), features, paddings)

    def loss(variables: Any, features: jax.Array, paddings: jax.Array) -> jax.Array:
        logits: Any = model.apply(variables, features, paddings, deterministic=False)
        return -jax.nn.log_softmax(logits)[..., 0].mean(where=paddings == 0)

    inputs = jax.device_put((variables, features, paddings), devices[0])
    step = functools.partial(jax.jit(jax.value_and_grad(loss)), *inputs)
    value, gradients = step()
    gradient = gradients["params"]["encoder_1"]["recurrent"]
    if policy is not None:  # A last bit can change a code, and with it single elements.
        gradient = jnp.linalg.norm(gradient, axis=-1)
    return Trial({"loss": value, "gradient": gradient}, step)


def search_beam(devices: Devices) -> Trial:
    """Runs the beam search on frames that each favor one symbol, with a table as the predictor."""
    batch, frames, vocabulary = 4, 150, 30
    spoken = np.random.default_rng(0).integers(-2 * vocabulary, vocabulary, (batch, frames)).clip(0)
    encoded = 9 * np.eye(vocabulary, dtype=np.float32)[spoken] + draw_normal(
        *spoken.shape, vocabulary
    )
    encoded[..., 0] += 4  # so that the blank follows a label

    def predict(labels: jax.Array, state: Any) -> tuple[jax.Array, Any]:
        return -9 * jax.nn.one_hot(labels, vocabulary).at[:, 0].set(0), state

    search = functools.partial(
        beam_search, predictor_step=predict, joiner=jnp.add, initial_state=(), beam=8
    )
    inputs = jax.device_put((encoded, np.zeros(spoken.shape, np.float32)), devices[0])
    step = functools.partial(jax.jit(search), *inputs)
    found = step()
    return Trial({"labels": found.labels[:, 0], "scores": found.scores[:, 0]}, step)


def solve_exciton(devices: Devices) -> Trial:
    """Solves an exciton in an electric field, in float32, by the device's eigensolver."""
    basis, material = excitons.Basis(16, 4, 0.0), excitons.find("WSe2/hBN")

    @jax.jit
    def solve(field: jax.Array) -> dict[str, jax.Array]:
        state = excitons.solve_exciton(material, field, basis=basis)["2s"]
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
