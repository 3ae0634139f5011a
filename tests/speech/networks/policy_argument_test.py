"""The public models refuse a policy that only `quantize` can apply."""

import jax
import numpy as np
import pytest

import gossamer
from gossamer import speech

FRAMES = np.ones((2, 6, 40), np.float32), np.zeros((2, 6), np.float32)
LABELS = np.ones((2, 3), np.int32)
MODELS = {
    "dblstm": (speech.AcousticModel(speech.AcousticModelConfig(layers=1, size=32), 5), FRAMES),
    "rnnt": (
        speech.Transducer(speech.TransducerConfig(encoder_layers=1, encoder_size=32), 5),
        (*FRAMES, LABELS),
    ),
    "language": (speech.LanguageModel(speech.LanguageModelConfig(size=32), 5), (LABELS,)),
}


@pytest.mark.release
@pytest.mark.parametrize(("model", "inputs"), MODELS.values(), ids=MODELS)
def test_low_bits_is_refused_with_a_remedy_that_works(model, inputs):
    key, policy = jax.random.key(0), gossamer.low_bits(4, 4)
    with pytest.raises(ValueError, match=r"wrap it: `gossamer\.quantize\(model, "):
        jax.eval_shape(model.clone(policy=policy).init, key, *inputs)
    quantized = gossamer.quantize(model, policy)
    jax.eval_shape(quantized.apply, jax.eval_shape(quantized.init, key, *inputs), *inputs)
