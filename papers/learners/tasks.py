"""Networks with their rows of images, text and speech; the small ones take a step in a moment."""

import dataclasses
import functools
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
import optax
import PIL.Image

from ... import speech, vision
from ...core.guards import extras
from ...vision import augmentation
from ...vision.models.catalog import CATALOG
from ..recognizers import dblstm
from ..timing import time_step

with extras.needed("datasets"):
    import sklearn.datasets

SIDE = 10  # pixels, to which images are shrunk
IMAGES = "images"  # the subfolder of a data folder
CIFAR_SIDE = 32  # pixels of the images of a `CatalogNetwork`
_TIMED_ON_A_CPU = 16  # images
_CONTEXT = 4  # characters from which the next one is predicted
_LEAST_WORDS = 100
_MOST_CHARACTERS = 800_000  # of a text; its test rows then resolve a tenth of a point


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

    x: Any  # [rows, ...] float32, or one-hot bytes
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
class CatalogNetwork:
    """A CIFAR network of `vision.create`. Batch norm always takes the statistics of its rows."""

    name: str
    width: float = 1.0
    classes: int = 10

    @property
    def title(self) -> str:
        """The network's name in the literature, with its width."""
        return CATALOG[self.name].title + f" of width {self.width:g}" * (self.width != 1)

    def init(self, key: jax.Array) -> Any:
        """Draws random parameters."""
        return self._module().init(key, jnp.zeros((1, CIFAR_SIDE, CIFAR_SIDE, 3)))["params"]

    def apply(self, params: Any, x: jax.Array) -> jax.Array:
        """Maps ``[rows, CIFAR_SIDE, CIFAR_SIDE, 3] -> [rows, classes]``."""
        return self._module().apply({"params": params}, x, train=True, mutable=["batch_stats"])[0]

    def time_gradient(self, batch: int, num_workers: int) -> float:
        """Returns the seconds that one device takes for the gradients of a batch."""
        params = jax.jit(self.init)(jax.random.key(0))
        gradient = jax.jit(jax.grad(functools.partial(loss, self)))

        def prepare(rows: int) -> Any:
            images = jax.random.normal(jax.random.key(0), (rows, CIFAR_SIDE, CIFAR_SIDE, 3))
            return functools.partial(gradient, params, Rows(images, jnp.zeros(rows, int)))

        return num_workers * time_step(prepare, batch // num_workers, _TIMED_ON_A_CPU)

    def _module(self) -> Any:
        return vision.create(self.name, self.classes, width=self.width)


@jax.jit(static_argnums=0)
def loss(network: TaskModel, params: Any, rows: Rows) -> jax.Array:
    """Returns the mean cross-entropy."""
    logits = network.apply(params, rows.x)
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows.y).mean()


@jax.jit(static_argnums=0)
def accuracy(network: TaskModel, params: Any, rows: Rows) -> jax.Array:
    """Returns the share of right classes, in percent."""
    return 100 * jnp.mean(network.apply(params, rows.x).argmax(-1) == rows.y)


def has_parts(data: str | None, *names: str) -> bool:
    """Tells whether `--data` is a folder with `IMAGES` and some files, or a single data set."""
    if data is None or not any((Path(data) / name).exists() for name in names):
        return False
    for name in IMAGES, *names:
        if not (Path(data) / name).exists():
            raise ValueError(
                f"{data} has no {name}; the folder needs {IMAGES}/ and {' and '.join(names)}."
            )
    return True


def images(name: str | None, network: CatalogNetwork | None = None) -> tuple[Task, str]:
    """Returns a task on images, bundled by default, and their name.

    Without a `network`, a perceptron gets them shrunk and in gray.
    """
    data = vision.open_data(name or "fashion")
    side, convert = (CIFAR_SIDE, _as_in_cifar) if network else (SIDE, _shrink)

    def read(split: Any) -> Rows:
        pixels = [convert(split.read(number)) for number in range(len(split))]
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
    if network:
        model = dataclasses.replace(network, classes=classes)
    else:
        model = Perceptron((SIDE * SIDE, 24, classes))
    task = Task(model, train, dev, test, classes)
    return task, f"{data.attribution or data.name}: {len(train.y):,} images of {side} x {side}"


def digits() -> Task:
    """Returns the task of a perceptron with two hidden layers on scikit-learn's 1,797 digits."""
    x, y = sklearn.datasets.load_digits(return_X_y=True)
    rows = Rows(np.asarray(x, np.float32) / 16, np.asarray(y, np.int32))  # 8 x 8 pixels of 0 to 16
    rows = rows.take(np.random.default_rng(0).permutation(len(rows.y)))
    return Task(Perceptron((64, 50, 50, 10)), *_split(rows), 10)


def characters(text: str | None) -> Task:
    """Returns the task of predicting a text's next character; by default, of the prompts' texts."""
    if text is None:
        lines = sorted(set(speech.open_data("prompts").as_test().test.texts))
    else:
        lines = text.lower().splitlines()
    # Shuffled lines give training, validation and test rows one distribution.
    shuffled = " ".join(lines[i] for i in np.random.default_rng(0).permutation(len(lines)))
    words = re.findall(r"[a-z']+", shuffled[:_MOST_CHARACTERS])
    if len(words) < _LEAST_WORDS:
        raise ValueError(f"the text has {len(words)} English words; give at least {_LEAST_WORDS}.")
    alphabet, labels = np.unique(list(" ".join(words)), return_inverse=True)
    windows = np.lib.stride_tricks.sliding_window_view(labels.astype(np.int32), _CONTEXT + 1)
    # [windows, context * alphabet]: one-hot, without the last character, which is the class.
    x = np.eye(len(alphabet), dtype=np.uint8)[windows[:, :-1]].reshape(len(windows), -1)
    network = Perceptron((x.shape[1], 24, len(alphabet)))
    return Task(network, *_split(Rows(x, windows[:, -1].copy())), len(alphabet))


def frames(aligned: dblstm.AlignedSpeech) -> Task:
    """Returns the task of finding the tied HMM state of a single frame of speech."""
    # In this order, the validation and the test rows are almost all of unseen speakers.
    by_speaker = np.argsort(aligned.speakers.numbers, kind="stable")
    found = aligned.frames_of(by_speaker)
    rows = Rows(found.features, found.targets).take(found.targets != dblstm.NO_TARGET)
    classes = aligned.alignment.num_pdfs
    return Task(Perceptron((rows.x.shape[1], 16, classes)), *_split(rows), classes)


def _split(rows: Rows) -> tuple[Rows, Rows, Rows]:
    """Splits rows in order: three quarters to train on, and an eighth each to tune and test."""
    number = len(rows.y)
    train, dev, test = np.split(np.arange(number), [6 * number // 8, 7 * number // 8])
    return rows.take(train), rows.take(dev), rows.take(test)


def _as_in_cifar(pixels: np.ndarray) -> np.ndarray:
    """Scales the middle of ``[height, width, channels]`` to ``[CIFAR_SIDE, CIFAR_SIDE, 3]``."""
    return augmentation.fill(pixels, CIFAR_SIDE)


def _shrink(pixels: np.ndarray) -> np.ndarray:
    """Shrinks ``[height, width, channels]`` bytes to ``[SIDE * SIDE]`` gray values."""
    gray = PIL.Image.fromarray(pixels.mean(axis=-1, dtype=np.float32))
    return np.asarray(gray.resize((SIDE, SIDE), PIL.Image.Resampling.BOX)).ravel()
