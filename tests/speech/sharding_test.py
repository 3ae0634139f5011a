"""Every listed array function gives the single-device result on a sharded batch."""

import functools
import re
from types import SimpleNamespace

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType

from gossamer import speech
from gossamer.speech import decoding, features
from gossamer.speech.training.banded_loss import banded_transducer_loss, ctc_centers
from gossamer.speech.training.transducer_loss import transducer_loss

DEVICES, BATCH, FRAMES, LABELS, SIZE = 2, 6, 11, 4, 8  # SIZE is also that of the vocabulary
DURATIONS = (0, 1, 2)


def make_inputs():
    random = np.random.default_rng(0)

    def normal(*shape):
        return random.standard_normal(shape, np.float32)

    def paddings(size, *lengths):
        return (np.arange(size) >= np.array(lengths)[:, None]).astype(np.float32)

    weights = {name: normal(SIZE, SIZE) for name in ("embedding", "recurrent", "output")}
    return weights, {
        "waveform": normal(BATCH, 900) / 10,
        "waveform_paddings": paddings(900, 900, 700, 800, 600, 750, 650),
        "frames": normal(BATCH, FRAMES, SIZE),
        "paddings": paddings(FRAMES, 11, 7, 9, 3, 5, 6),
        "predicted": normal(BATCH, LABELS + 1, SIZE),
        "labels": random.integers(1, SIZE - len(DURATIONS), (BATCH, LABELS), np.int32),
        "label_paddings": paddings(LABELS, 4, 2, 0, 1, 4, 3),
    }


def predict(x, tokens, state):
    hidden = jnp.tanh(jax.nn.one_hot(tokens, SIZE) @ x.embedding + state @ x.recurrent)
    return hidden, hidden


def join(x, frames, prefixes):
    return jnp.tanh(frames + prefixes) @ x.output


def zero_state(batch):
    return jnp.zeros((batch, SIZE))  # as users write it: neither sharded nor varying


def language_model(x):
    return SimpleNamespace(step=functools.partial(predict, x), initial_state=zero_state)


def search(x, function=speech.beam_search, **options):
    return function(
        x.frames,
        x.paddings,
        predictor_step=functools.partial(predict, x),
        joiner=functools.partial(join, x),
        initial_state=zero_state(len(x.frames)),
        **options,
    )


def joint_loss(x, function=speech.joint_transducer_loss, **options):
    joiner = functools.partial(join, x)
    return function(
        joiner, x.frames, x.predicted, x.paddings, x.labels, x.label_paddings, **options
    )


LOSSES = {
    "joint_transducer_loss": joint_loss,
    "joint_transducer_loss-fastemit": lambda x: joint_loss(
        x, blank_id=-1, frames_per_tile=3, fastemit_lambda=0.5
    ),
    "joint_transducer_loss-durations": lambda x: joint_loss(
        x, durations=DURATIONS, frames_per_tile=1
    ),
    "transducer_loss": lambda x: transducer_loss(
        join(x, x.frames[:, :, None], x.predicted[:, None]), x.paddings, x.labels, x.label_paddings
    ),
    "banded_transducer_loss": lambda x: joint_loss(
        x,
        banded_transducer_loss,
        centers=ctc_centers(x.frames, x.paddings, x.labels, x.label_paddings),
        width=3,
    ),
}
RANDOM = {
    "spec_augment": lambda x: features.spec_augment(
        x.key, x.frames, x.paddings, max_time_fraction=0.3, max_frequency_width=2
    ),
    "sequence_noise": lambda x: features.sequence_noise(x.key, x.frames, x.paddings),
    "length_perturb": lambda x: features.length_perturb(
        x.key, x.frames, x.paddings, with_replacement=True
    ),
    "drop_and_insert": lambda x: features.drop_and_insert(
        x.key, x.frames, x.paddings, min_frames=x.labels[:, 0]
    ),
    "bernoulli_switchout": lambda x: speech.bernoulli_switchout(
        x.key, x.labels, x.label_paddings, vocabulary_size=SIZE, temperature=10.0
    ),
    "top_k_sampling": lambda x: speech.top_k_sampling(
        x.key,
        x.labels,
        x.label_paddings,
        language_model_step=functools.partial(predict, x),
        initial_state=zero_state(len(x.labels)),
        rate=0.5,
    ),
    "nbest_smooth": lambda x: speech.nbest_smooth(
        x.key,
        x.labels,
        x.label_paddings,
        jnp.stack([x.labels + 1, x.labels + 2], axis=1),
        jnp.stack([x.label_paddings] * 2, axis=1),
        probability=0.7,
    ),
}
CALLS = {
    "log_mel": lambda x: features.log_mel(x.waveform),
    "extract": lambda x: features.extract(x.waveform, waveform_paddings=x.waveform_paddings),
    "extract-unpadded": lambda x: features.extract(x.waveform),
    "normalize": lambda x: features.normalize(x.frames, x.paddings),
    "normalize-running": lambda x: features.normalize(x.frames, x.paddings, "running"),
    "assemble": lambda x: features.assemble(x.frames, x.paddings),
    **RANDOM,
    **LOSSES,
    "greedy_decode": lambda x: search(x, speech.greedy_decode),
    "greedy_decode-durations": lambda x: search(
        x, speech.greedy_decode, durations=DURATIONS, blank_id=-1
    ),
    "beam_search": lambda x: search(x, beam=3),
    "beam_search-durations": lambda x: search(x, beam=1, durations=DURATIONS, blank_id=-1),
    "shallow_fusion": lambda x: search(
        x, beam=2, fusion=decoding.shallow_fusion(language_model(x), weight=0.5)
    ),
    "density_ratio": lambda x: search(
        x,
        beam=3,
        nbest=1,
        fusion=decoding.density_ratio(
            language_model(x), language_model(x), external_weight=0.5, source_weight=0.2
        ),
    ),
}


def call(name, weights, batch):
    return CALLS[name](SimpleNamespace(key=jax.random.key(0), **weights, **batch))


def with_gradients(name, function):
    """For a loss, also returns the gradients of the weights, the frames and the predictions."""

    def total(weights, inputs, batch):
        losses = function(weights, batch | inputs)
        return losses.sum(), losses

    def differentiate(weights, batch):
        inputs = {name: batch[name] for name in ("frames", "predicted")}
        return jax.grad(total, (0, 1), has_aux=True)(weights, inputs, batch)

    return differentiate if name in LOSSES else function


def by_shard(transform, function):
    """Maps a function over the shards of the batch with `jax.vmap` or `jax.pmap`."""

    def mapped(weights, batch):
        shards = jax.tree.map(lambda x: x.reshape(DEVICES, -1, *x.shape[1:]), batch)
        results = transform(function, in_axes=(None, 0))(weights, shards)
        return jax.tree.map(lambda x: x.reshape(BATCH, *x.shape[2:]), results)

    return mapped


@functools.cache
def on_one_device(name, *, per_shard):
    function = functools.partial(call, name)
    if per_shard:
        function = by_shard(jax.vmap, function)
    return jax.device_get(jax.jit(with_gradients(name, function))(*make_inputs()))


def assert_close(found, expected):
    # Sums of some 300 float32 terms of order 1, in an order that depends on the shard's size.
    chex.assert_trees_all_close(jax.device_get(found), expected, rtol=2e-5, atol=2e-5)


def cases():
    """Explicit axes are the strictest; `shard_map` adds demands on functions that have loops."""
    with_loops = "joint_transducer_loss", "top_k_sampling", "greedy_decode", "density_ratio"
    for name in CALLS:
        for mode in "pmap", "shard_map", "automatic", "explicit", "explicit-no-context":
            in_ci = mode == "explicit" and "-" not in name and name != "shallow_fusion"
            in_ci |= mode in ("shard_map", "automatic") and name in with_loops
            yield pytest.param(name, mode, marks=pytest.mark.slow if in_ci else pytest.mark.release)


@pytest.mark.sampled(0, 10)
@pytest.mark.parametrize(("name", "mode"), list(cases()))
def test_a_sharded_batch_gives_the_single_device_result(name, mode):
    weights, batch = make_inputs()
    function = functools.partial(call, name)
    # Like `jax.random` itself, a mapped function draws for the shard that it sees.
    expected = on_one_device(name, per_shard=name in RANDOM and mode in ("pmap", "shard_map"))
    if mode == "pmap":
        assert_close(with_gradients(name, by_shard(jax.pmap, function))(weights, batch), expected)
        return

    # No result may vary over the second axis, which the batch does not use.
    axis_type = AxisType.Auto if mode == "automatic" else AxisType.Explicit
    mesh = jax.make_mesh((DEVICES, 2), ("data", "model"), (axis_type,) * 2)
    specs = jax.P(), jax.P("data")
    inputs = jax.device_put((weights, batch), tuple(jax.NamedSharding(mesh, x) for x in specs))
    if mode == "shard_map":
        function = jax.shard_map(function, in_specs=specs, out_specs=jax.P("data"))
    with jax.set_mesh(mesh if mode in ("shard_map", "explicit") else None):
        compiled = jax.jit(with_gradients(name, function)).lower(*inputs).compile()
        found = compiled(*inputs)
    assert_close(found, expected)

    if name != "sequence_noise":  # which mixes the recordings of the batch
        collectives = "all-gather|all-reduce|all-to-all|collective-permute|reduce-scatter"
        results = re.findall(rf"= (.*) (?:{collectives})(?:-start)?\(", compiled.as_text() or "")
        shapes = set(re.findall(r"\[([\d,]*)\]", " ".join(results)))
        assert shapes <= {"", f"{SIZE},{SIZE}"}  # the condition of a loop, and weight gradients
