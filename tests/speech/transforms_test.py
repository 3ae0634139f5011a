"""The calls that the guide promises for `jit` and `vmap` are traced under both."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer import speech
from gossamer.speech import decoding, features

SIZE = 40  # of a frame, and the number of symbols


def predict(tokens, state):
    return jax.nn.one_hot(tokens, SIZE), state


NETWORKS = {"predictor_step": predict, "joiner": jnp.subtract, "initial_state": ()}
MODEL = SimpleNamespace(step=predict, initial_state=lambda batch: ())


def search(x, fusion=None):
    return speech.beam_search(x.frames, x.paddings, beam=2, nbest=1, fusion=fusion, **NETWORKS)


CALLS = {
    "log_mel": lambda x: features.log_mel(x.frames.ravel()),
    "extract": lambda x: features.extract(x.frames.ravel()),
    "normalize": lambda x: features.normalize(x.frames, x.paddings),
    "assemble": lambda x: features.assemble(x.frames, x.paddings),
    "spec_augment": lambda x: features.spec_augment(x.key, x.frames, x.paddings),
    "sequence_noise": lambda x: features.sequence_noise(x.key, x.frames, x.paddings),
    "length_perturb": lambda x: features.length_perturb(x.key, x.frames, x.paddings),
    "drop_and_insert": lambda x: features.drop_and_insert(x.key, x.frames, x.paddings),
    "bernoulli_switchout": lambda x: speech.bernoulli_switchout(
        x.key, x.labels, x.paddings, vocabulary_size=SIZE, temperature=10.0
    ),
    "top_k_sampling": lambda x: speech.top_k_sampling(
        x.key,
        x.labels,
        x.paddings,
        language_model_step=predict,
        initial_state=(),
        rate=0.5,
        top_k=2,
    ),
    "nbest_smooth": lambda x: speech.nbest_smooth(
        x.key, x.labels, x.paddings, x.labels[:, None], x.paddings[:, None], probability=0.5
    ),
    "joint_transducer_loss": lambda x: speech.joint_transducer_loss(
        jnp.add, x.frames, x.frames, x.paddings, x.labels[:, 1:], x.paddings[:, 1:]
    ),
    "greedy_decode": lambda x: speech.greedy_decode(x.frames, x.paddings, **NETWORKS),
    "beam_search": search,
    "shallow_fusion": lambda x: search(x, decoding.shallow_fusion(MODEL, weight=0.5)),
    "density_ratio": lambda x: search(
        x, decoding.density_ratio(MODEL, MODEL, external_weight=0.5, source_weight=0.2)
    ),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", CALLS)
def test_all_arrays_and_keys_may_be_traced(name):
    def call(seed, frames, paddings, labels):
        key = jax.random.key(seed)
        return CALLS[name](
            SimpleNamespace(key=key, frames=frames, paddings=paddings, labels=labels)
        )

    shape = 5, 2, 20  # mapped, batch, time
    arrays = np.arange(5), np.ones((*shape, SIZE)), np.zeros(shape), np.ones(shape, np.int32)
    results = jax.jit(jax.vmap(call)).eval_shape(*arrays)
    assert {result.shape[0] for result in jax.tree.leaves(results)} == {5}
