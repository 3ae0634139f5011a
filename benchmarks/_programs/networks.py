"""Training steps on images and texts, the index of texts, and the search of translations."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from ...language.classification import fine_tuning, training
from ...language.config import EncoderConfig
from ...language.explanation import _sketches
from ...language.networks import Classifier, FirstTokenClassifier
from ...language.translation import decoding, experiment
from ...language.translation import recipe as translation_recipe
from ...language.translation.config import TransformerConfig
from ...language.translation.transformer import Transformer
from ...vision import classifier, recipe
from ...vision.config import NetworkConfig, VisionConfig
from .program import Program, step

ROWS, LENGTH, TOKENS, CLASSES = 32, 32, 1000, 10
_BERT = FirstTokenClassifier(EncoderConfig(layers=1), TOKENS, CLASSES, 2, 1e-12, "tanh")
_TRANSLATOR = Transformer(TransformerConfig(layers=1), TOKENS)


def _images(name: Any, n: int) -> Program:
    config = VisionConfig(network=NetworkConfig(name))
    network = classifier.create_network(config.network, CLASSES)

    def start(key: jax.Array) -> tuple[Any, ...]:
        images = jax.random.normal(key, (ROWS, 32, 32, 3))
        targets = jax.nn.one_hot(jax.random.randint(key, (ROWS,), 0, CLASSES), CLASSES)
        variables = network.init(key, images, train=False)
        batch = {"images": images, "targets": targets}
        return {"params": variables["params"]}, batch, variables["batch_stats"]

    return step(recipe.loss_function(config, network), start, n, statistics_decay=0.9)


def _tokens(key: jax.Array) -> jax.Array:
    return jax.random.randint(key, (ROWS, LENGTH), 5, TOKENS)


def _text_classifier(n: int) -> Program:
    model = Classifier(EncoderConfig(layers=1), TOKENS, CLASSES)

    def start(key: jax.Array) -> tuple[Any, ...]:
        ids = _tokens(key)
        return model.init(key, ids)["params"], {"ids": ids, "label": ids[:, 0] % CLASSES}

    return step(training.loss_function(model, 0.1, 4), start, n)


def _start_bert(key: jax.Array) -> tuple[Any, ...]:
    ids, positions = _tokens(key), jnp.tile(jnp.arange(LENGTH), (ROWS, 1))
    rows = {"ids": ids, "positions": positions, "segments": ids % 2, "label": ids[:, 0] % CLASSES}
    return _BERT.init(key, rows)["params"], rows


def _text_index(n: int) -> Program:
    def moments_and_sketches(params: Any, rows: Any) -> Any:
        of_texts = 2 * jax.nn.one_hot(rows["label"][:, None], CLASSES, dtype=int) - 1
        signs = jnp.where(rows["positions"][..., None] == 0, of_texts, 0).reshape(-1, CLASSES)
        signals, _ = _sketches.find_signals(_BERT, params, rows, signs, is_exclusive=True)
        zeros = jax.tree.map(lambda x: jnp.zeros((x.shape[1],) * 2), signals)
        moments = {name: _sketches.add_moments(zeros[name], x) for name, x in signals.items()}
        projections = jax.tree.map(lambda x: x[:, :CLASSES], moments)
        return _sketches.project_gradients(_BERT, params, rows, signs, True, projections)

    return Program(moments_and_sketches, _start_bert)


def _translation(n: int) -> Program:
    def start(key: jax.Array) -> tuple[Any, ...]:
        batch = {"source": _tokens(key), "target": _tokens(key)[:, ::-1]}
        return experiment.initial_params(_TRANSLATOR, 0), batch

    return step(translation_recipe.loss_function(_TRANSLATOR, 0.1), start, n)


def _translation_search(n: int) -> Program:
    return Program(
        functools.partial(decoding.beam_search, _TRANSLATOR),
        lambda key: (experiment.initial_params(_TRANSLATOR, 0), _tokens(key)[:4]),
    )


PROGRAMS = {
    "resnet18": functools.partial(_images, "resnet18"),
    "text_classifier": _text_classifier,
    "text_fine_tuning": functools.partial(
        step, fine_tuning.loss_function(_BERT, 0.1, 4, 3), _start_bert
    ),
    "text_index": _text_index,
    "translation": _translation,
    "translation_search": _translation_search,
}
