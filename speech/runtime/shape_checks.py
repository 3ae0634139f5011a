"""Parameter shapes implied by configurations, to validate packed files; without JAX.

`_lstm`, `_dense` and `_norm` yield the (path, shape) pairs of one layer.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any

from ...core.quantization.files import packed_file
from ..config.hybrid import AcousticModelConfig
from ..config.language_model import LanguageModelConfig
from ..config.transducer import TransducerConfig
from ..hub.whisper_constants import SIZES

Shapes = Iterator[tuple[str, tuple[int, ...]]]

_MELS = 80  # of a frame, for Whisper


def check(variables: Mapping[str, Any], expected: Shapes) -> None:
    """Raises `ValueError` if the variables' paths or shapes differ from the expected ones.

    `variables` holds parameters, such as "params/output/bias", and the clipping thresholds of
    activations, such as "clips/output/input/clip". `expected` lists only the parameters.
    """
    param_shapes, clip_shapes = {}, {}
    for path, variable in variables.items():
        array = getattr(variable, "codes", variable)  # a quantized weight's integers
        name = path.removeprefix("params/")
        if path.startswith("clips/"):
            clip_shapes[path] = tuple(array.shape)
        elif not name.startswith("ctc_output/"):  # only for training; the first format lacks it
            param_shapes[name] = tuple(array.shape)
    packed_file.check_shapes(param_shapes, expected)

    layers = {name.split("/")[0] for name in param_shapes}
    for path, shape in clip_shapes.items():
        layer = path.split("/")[1]
        has_valid_size = math.prod(shape) <= 2  # a scalar, or one for each direction of an LSTM
        if layer not in layers or not has_valid_size:
            raise ValueError(f"the header has no place for {path} of the shape {shape}")


def of_transducer(config: TransducerConfig, labels: int, num_features: int) -> Shapes:
    """Yields the name and shape of each parameter that a transducer needs for decoding.

    `labels` counts the blank too. `num_features` is the size of a frame of the encoder's input.
    """
    # Time reduction concatenates pairs of frames, which doubles the next layer's inputs.
    inputs = num_features * (2 if 0 in config.reduce_after else 1)
    directions = 2 if config.bidirectional else 1
    for layer in range(1, config.encoder_layers + 1):
        yield from _lstm(f"encoder_{layer}", inputs, config.encoder_size, directions)
        if config.lookahead:
            yield f"lookahead_{layer}/weights", (config.lookahead + 1, config.encoder_size)
        inputs = directions * config.encoder_size * (2 if layer in config.reduce_after else 1)
    yield from _dense("encoder_projection", inputs, config.joiner_size)
    yield "embedding/embedding", (labels, config.embedding_size)
    yield from _lstm("predictor", config.embedding_size, config.predictor_size)
    yield from _dense("predictor_projection", config.predictor_size, config.joiner_size)
    yield from _dense("output", config.joiner_size, labels)


def of_language_model(config: LanguageModelConfig, labels: int) -> Shapes:
    """The names and shapes of the parameters of a language model of `labels` labels."""
    yield "embedding/embedding", (labels, config.embedding_size)
    for layer in range(1, config.layers + 1):
        inputs = config.embedding_size if layer == 1 else config.size
        yield from _lstm(f"layer_{layer}", inputs, config.size)
    yield from _dense("output", config.size, labels)


def of_acoustic_model(config: AcousticModelConfig, num_pdfs: int, num_features: int) -> Shapes:
    """The names and shapes of a hybrid's parameters, with an LSTM or a Whisper encoder.

    `num_features` is the size of a frame of an LSTM's input.
    """
    if config.encoder != "lstm":
        yield from _whisper(*SIZES[config.encoder], num_pdfs)  # (layers, hidden size)
        return
    for layer in range(1, config.layers + 1):
        # A step reads `frames_per_step` frames side by side; each layer has two directions.
        inputs = config.frames_per_step * num_features if layer == 1 else 2 * config.size
        yield from _lstm(f"encoder_{layer}", inputs, config.size, 2)
    yield from _dense("bottleneck", 2 * config.size, config.frames_per_step * config.bottleneck)
    # The bottleneck's output is split into frames again, and each scores all tied HMM states.
    yield from _dense("states", config.bottleneck, num_pdfs)


def _whisper(layers: int, size: int, num_pdfs: int) -> Shapes:
    """Yields the name and shape of each parameter of a hybrid's Whisper encoder and output.

    It has `layers` Transformer layers of hidden size `size`, and scores `num_pdfs` tied states.
    """
    # A convolution is stored as a dense layer on three neighboring frames.
    yield from _dense("convolution_1", 3 * _MELS, size)
    yield from _dense("convolution_2", 3 * size, size)
    for layer in range(1, layers + 1):
        # "mixture" is the output projection of attention.
        for name in ("query", "key", "value", "mixture"):
            yield from _dense(f"{name}_{layer}", size, size)
        yield from _dense(f"expand_{layer}", size, 4 * size)
        yield from _dense(f"contract_{layer}", 4 * size, size)
        yield from _norm(f"attention_norm_{layer}", size)
        yield from _norm(f"feed_forward_norm_{layer}", size)
    yield from _norm("norm", size)
    yield from _dense("states", size, num_pdfs)


def _lstm(name: str, inputs: int, size: int, directions: int = 1) -> Shapes:
    """Yields the names and shapes of an LSTM layer's parameters; its 4 gates lie side by side."""
    yield f"{name}/kernel", (directions, inputs, 4 * size)
    yield f"{name}/recurrent", (directions, size, 4 * size)
    yield f"{name}/bias", (directions, 4 * size)


def _dense(name: str, inputs: int, outputs: int) -> Shapes:
    yield f"{name}/kernel", (inputs, outputs)
    yield f"{name}/bias", (outputs,)


def _norm(name: str, size: int) -> Shapes:
    yield f"{name}/scale", (size,)
    yield f"{name}/bias", (size,)
