"""By default, `diloco` and `muloco` give the output layers of gossamer's models to AdamW."""

import jax
import numpy as np
import pytest

import gossamer
from gossamer import speech, vision
from gossamer.core.jax_tools import trees
from gossamer.language.config import EncoderConfig
from gossamer.language.networks import Classifier
from gossamer.language.translation.config import TransformerConfig
from gossamer.language.translation.transformer import Transformer

CLASSES = 37  # No hidden layer of these models has this size.
FRAMES = np.zeros((1, 8, 16), np.float32), np.zeros((1, 8), np.float32)
TOKENS, IMAGES = np.ones((1, 4), np.int32), np.zeros((1, 64, 64, 3), np.float32)
MODELS = {
    "dblstm": lambda: (speech.AcousticModel(speech.AcousticModelConfig(layers=1), CLASSES), FRAMES),
    "transducer": lambda: (
        speech.Transducer(speech.TransducerConfig(), CLASSES),
        (*FRAMES, TOKENS),
    ),
    "language": lambda: (speech.LanguageModel(speech.LanguageModelConfig(), CLASSES), (TOKENS,)),
    "classifier": lambda: (Classifier(EncoderConfig(layers=1), CLASSES, CLASSES), (TOKENS,)),
    "translation": lambda: (Transformer(TransformerConfig(layers=1), CLASSES), (TOKENS, TOKENS)),
    "resnet6": lambda: (vision.create("resnet6", CLASSES), (IMAGES,)),
    "resnet50": lambda: (vision.create("resnet50", CLASSES), (IMAGES,)),
}


def list_muon_shapes(optimizer, params):
    """Returns the shapes of the arrays that have Muon's momentum, by their names."""
    leaves = trees.named_leaves(jax.eval_shape(optimizer.init, params))
    return {
        name.partition("/mu/")[2]: x.shape for name, x in leaves if "/muon/" in name and x.ndim > 1
    }


@pytest.mark.sampled(0, 3)
@pytest.mark.parametrize("name", MODELS)
def test_no_array_with_an_axis_of_classes_gets_muon(name):
    model, inputs = MODELS[name]()
    variables = jax.eval_shape(model.init, jax.random.key(0), *inputs)
    for optimizer, params in (
        (gossamer.diloco(1e-3), {"params": variables["params"]}),
        (gossamer.muloco(1e-3, rate=1), variables["params"]),
    ):
        shapes = list_muon_shapes(optimizer, params)
        assert shapes
        assert {name: shape for name, shape in shapes.items() if CLASSES in shape} == {}


def test_hidden_layers_of_the_same_names_keep_muon():
    layer = {"kernel": np.zeros((16, 16), np.float32)}
    params = {"attention": {"output": layer}, "linear": layer, "linear_out": layer}
    params["conv"] = {"kernel": np.zeros((3, 3, 16, 16), np.float32)}
    found = list_muon_shapes(gossamer.diloco(1e-3), params)
    assert {"attention/output/kernel", "linear/kernel"} <= found.keys()
