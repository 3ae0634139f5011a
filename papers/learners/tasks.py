"""Small networks with their rows: images, text and speech, for thousands of steps a minute."""

import dataclasses
import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
import optax
import PIL.Image

from ...core.guards import extras
from ...speech.config.hybrid import AcousticModelConfig
from ...speech.corpora import corpus
from ...speech.networks.acoustic_model import AcousticModel
from ...speech.networks.calibration import draw_variables
from ...speech.text import Vocabulary
from ...vision import data as image_data
from ..recognizers import hybrids, recordings
from ..trials import Trials

with extras.needed("datasets"):
    import sklearn.datasets

SIDE = 10  # pixels, to which images are shrunk
_CONTEXT = 4  # characters from which the next one is predicted
_SEGMENT = 21  # frames, as arXiv:2110.11199 unrolls its LSTMs
_SPEAKERS = 24  # generated ones; six are held out
_DECIBELS = (-3.0, 9.0)  # of their speech over noise, so that no network gets all frames right


class TaskModel(Protocol):
    """A hashable pair of pure functions."""

    def init(self, key: jax.Array) -> Any:
        """Draws random parameters."""
        ...

    def apply(self, params: Any, x: jax.Array) -> jax.Array:
        """Returns logits ``[rows, ..., classes]``."""
        ...


class Rows(NamedTuple):
    """Inputs and their classes."""

    x: Any  # [rows, ...] float32
    y: Any  # [rows, ...] int32

    def take(self, chosen: Any) -> "Rows":
        """Returns the rows with the numbers `chosen`, in the shape of `chosen`."""
        return Rows(self.x[chosen], self.y[chosen])


class Task(NamedTuple):
    """A network and its rows."""

    network: TaskModel
    train: Rows
    dev: Rows
    test: Rows
    classes: int

    def contents(self) -> Iterator[object]:
        """Yields all that results depend on, for `Trials.of`."""
        return itertools.chain([repr(self.network)], self.train, self.dev, self.test)


@dataclasses.dataclass(frozen=True)
class Perceptron:
    """Dense layers with ReLUs between them."""

    sizes: tuple[int, ...]  # of the input, and of each layer's output

    def init(self, key: jax.Array) -> Any:
        """Draws He-normal kernels and zero biases."""
        keys, draw = jax.random.split(key, len(self.sizes)), jax.nn.initializers.he_normal()
        shapes = itertools.pairwise(self.sizes)
        return [(draw(keys[i], shape), jnp.zeros((1, shape[1]))) for i, shape in enumerate(shapes)]

    def apply(self, params: Any, x: jax.Array) -> jax.Array:
        """Maps ``[rows, inputs] -> [rows, classes]``."""
        for kernel, bias in params[:-1]:
            x = jax.nn.relu(x @ kernel + bias)
        kernel, bias = params[-1]
        return x @ kernel + bias


@dataclasses.dataclass(frozen=True)
class Convolutional:
    """Two convolutions of 4 x 4 and 3 x 3 pixels, and a dense layer."""

    classes: int

    def init(self, key: jax.Array) -> Any:
        """Draws He-normal kernels and zero biases, of the three layers as matrices."""
        # A side of 10 pixels shrinks to 4 by the first convolution, and to 2 by the second.
        shapes = (4 * 4, 8), (3 * 3 * 8, 16), (2 * 2 * 16, self.classes)
        keys = jax.random.split(key, len(shapes))
        return [Perceptron(shape).init(keys[i])[0] for i, shape in enumerate(shapes)]

    def apply(self, params: Any, x: jax.Array) -> jax.Array:
        """Maps ``[rows, SIDE * SIDE] -> [rows, classes]``."""
        x = x.reshape(-1, SIDE, SIDE, 1)
        # Products of patches: under `vmap`, XLA's own convolution is many times slower on a CPU.
        for (kernel, bias), (size, stride) in zip(params, ((4, 2), (3, 1)), strict=False):
            starts = range(0, x.shape[1] - size + 1, stride)
            patches = [x[:, i : i + size, j : j + size] for i in starts for j in starts]
            # [images * patches, size * size * channels]
            rows = jnp.stack(patches, axis=1).reshape(-1, len(kernel))
            x = jax.nn.relu(rows @ kernel + bias).reshape(len(x), len(starts), len(starts), -1)
        kernel, bias = params[-1]
        return x.reshape(len(x), -1) @ kernel + bias


@dataclasses.dataclass(frozen=True)
class Recurrent:
    """The acoustic model of a hybrid, with one bidirectional LSTM layer."""

    classes: int

    @property
    def _model(self) -> AcousticModel:
        return AcousticModel(AcousticModelConfig(1, 16, bottleneck=16, dropout=0.0), self.classes)

    def init(self, key: jax.Array) -> Any:
        """Draws random variables."""
        return draw_variables(self._model, key, *recordings.input_shapes(_SEGMENT))

    def apply(self, params: Any, x: jax.Array) -> jax.Array:
        """Maps ``[rows, frames, features] -> [rows, frames, classes]``."""
        return jnp.asarray(self._model.apply(params, x, jnp.zeros(x.shape[:2])))


@jax.jit(static_argnums=0)
def loss(network: TaskModel, params: Any, rows: Rows) -> jax.Array:
    """Returns the mean cross-entropy."""
    logits = network.apply(params, rows.x)
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows.y).mean()


@jax.jit(static_argnums=0)
def accuracy(network: TaskModel, params: Any, rows: Rows) -> jax.Array:
    """Returns the share of right classes, in percent."""
    return 100 * jnp.mean(network.apply(params, rows.x).argmax(-1) == rows.y)


def images(name: str | None) -> tuple[Task, str]:
    """Returns a perceptron's task on shrunk gray images, bundled by default, and their name."""
    data = image_data.open_data(name or "fashion")

    def read(split: image_data.Images) -> Rows:
        pixels = [_shrink(split.read(number)) for number in range(len(split))]
        return Rows(np.array(pixels, np.float32), split.labels.astype(np.int32))

    train, test = read(data.train), read(data.test)
    if len(train.y) < 6 or not len(test.y):
        raise ValueError(f"{name}: must have six training images and one to test; add some.")
    mean, deviation = train.x.mean(), train.x.std() or 1.0
    train, test = (rows._replace(x=(rows.x - mean) / deviation) for rows in (train, test))
    # A random sixth of the training images becomes the development rows.
    order = np.random.default_rng(0).permutation(len(train.y))
    dev, train = (train.take(part) for part in np.split(order, [len(order) // 6]))
    classes = len(data.class_names)
    task = Task(Perceptron((SIDE * SIDE, 24, classes)), train, dev, test, classes)
    return task, f"{data.attribution or data.name}: {len(train.y):,} images of {SIDE} x {SIDE}"


def digits() -> Task:
    """Returns the task of a perceptron with two hidden layers on scikit-learn's 1,797 digits."""
    x, y = sklearn.datasets.load_digits(return_X_y=True)
    rows = Rows(np.asarray(x, np.float32) / 16, np.asarray(y, np.int32))  # 8 x 8 pixels of 0 to 16
    rows = rows.take(np.random.default_rng(0).permutation(len(rows.y)))
    return Task(Perceptron((64, 50, 50, 10)), *_split(rows), 10)


def characters() -> Task:
    """Returns the task of predicting the next character of the telephone prompts' texts."""
    texts = sorted({row.text for row in corpus.prompt_rows()})
    text = " ".join(np.random.default_rng(0).permutation(texts))
    vocabulary = Vocabulary.of([text])
    windows = np.lib.stride_tricks.sliding_window_view(vocabulary.encode(text), _CONTEXT + 1)
    # [windows, context * vocabulary]: one-hot, without the last character, which is the class.
    x = np.eye(len(vocabulary), dtype=np.float32)[windows[:, :-1]].reshape(len(windows), -1)
    network = Perceptron((x.shape[1], 24, len(vocabulary)))
    return Task(network, *_split(Rows(x, windows[:, -1].copy())), len(vocabulary))


def speech(trials: Trials, *, is_recurrent: bool) -> Task:
    """Returns the task of finding the tied state of each frame of generated speech.

    An LSTM reads segments of frames, and a perceptron single frames.
    """

    def align() -> dict[str, np.ndarray]:
        data = recordings.generate(_SPEAKERS, _DECIBELS)
        targets = hybrids.align(data, np.arange(len(data.texts))).targets
        return {"x": np.concatenate(data.features), "y": np.concatenate(targets)}

    frames = Rows(**trials.of("frames", _SPEAKERS).arrays("aligned", align))
    frames = frames.take(frames.y != hybrids.NO_TARGET)
    classes = int(frames.y.max()) + 1
    if not is_recurrent:
        return Task(Perceptron((recordings.FEATURES, 16, classes)), *_split(frames), classes)
    # [segments, frames]. A segment may run across the end of a recording.
    segments = np.arange(len(frames.y) // _SEGMENT * _SEGMENT).reshape(-1, _SEGMENT)
    return Task(Recurrent(classes), *_split(frames.take(segments)), classes)


def _split(rows: Rows) -> tuple[Rows, Rows, Rows]:
    """Splits rows in order: three quarters to train on, and an eighth each to tune and test."""
    number = len(rows.y)
    train, dev, test = np.split(np.arange(number), [6 * number // 8, 7 * number // 8])
    return rows.take(train), rows.take(dev), rows.take(test)


def _shrink(pixels: np.ndarray) -> np.ndarray:
    """Shrinks ``[height, width, channels]`` bytes to ``[SIDE * SIDE]`` gray values."""
    gray = PIL.Image.fromarray(pixels.mean(axis=-1, dtype=np.float32))
    return np.asarray(gray.resize((SIDE, SIDE), PIL.Image.Resampling.BOX)).ravel()
