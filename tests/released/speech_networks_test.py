"""Variables that release 0.10.0 stored give its outputs, also where a length is odd."""

from pathlib import Path

import flax.serialization
import jax
import numpy as np
import pytest

from gossamer import speech

SIZES = {"encoder_layers": 2, "encoder_size": 4, "predictor_size": 4, "joiner_size": 6}
MODELS = {
    "reduced": speech.Transducer(speech.TransducerConfig(**SIZES, reduce_after=(0, 1)), 5),
    "lookahead": speech.Transducer(
        speech.TransducerConfig(**SIZES, reduce_after=(0,), bidirectional=False, lookahead=2), 5
    ),
    "acoustic": speech.AcousticModel(
        speech.AcousticModelConfig(layers=1, size=4, bottleneck=3, frames_per_step=2), 5
    ),
}
PADDINGS = np.float32(np.arange(15) >= np.array([[15], [9], [6]]))
FEATURES = np.float32(np.random.default_rng(0).normal(size=(3, 15, 3))) * (1 - PADDINGS[:, :, None])
LABELS = np.array([[1, 2], [3, 4], [2, 2]])


def run(model, variables):
    """Returns the outputs at valid frames, and what the searches find at four labels a frame."""
    if isinstance(model, speech.AcousticModel):
        return {"logits": model.apply(variables, FEATURES, PADDINGS) * (1 - PADDINGS[:, :, None])}
    bound = model.bind(variables)
    encoded, paddings = bound.encode(FEATURES, PADDINGS)
    options = {
        "predictor_step": bound.predict_step,
        "joiner": bound.join,
        "initial_state": bound.initial_state(3),
        "max_symbols_per_frame": 4,
    }
    return {
        "encoded": encoded * (1 - paddings[:, :, None]),
        "greedy": speech.greedy_decode(encoded, paddings, **options)._asdict(),
        "beam": speech.beam_search(encoded, paddings, **options, beam=4)._asdict(),
    }


def write():
    """What made the archive."""
    random = np.random.default_rng(1)
    for name, model in MODELS.items():
        inputs = (FEATURES, PADDINGS) if name == "acoustic" else (FEATURES, PADDINGS, LABELS)
        shapes = jax.eval_shape(model.init, jax.random.key(0), *inputs)
        variables = jax.tree.map(lambda leaf: np.float32(random.normal(size=leaf.shape)), shapes)
        outputs = jax.jit(run, static_argnums=0)(model, variables)
        stored = jax.device_get({"variables": variables, "outputs": outputs})
        Path(f"{name}.msgpack").write_bytes(flax.serialization.msgpack_serialize(stored))


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_stored_variables_give_their_outputs(name, unpack):
    unpack("speech-networks-0.10.0")
    stored = flax.serialization.msgpack_restore(Path(f"{name}.msgpack").read_bytes())
    outputs = jax.jit(run, static_argnums=0)(MODELS[name], stored["variables"])
    # Rounding errors add up over the steps of the LSTMs and of the searches.
    jax.tree.map(
        lambda found, expected: np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-5),
        outputs,
        stored["outputs"],
    )
