"""A quantized network that carries its graph, and how it takes texts or images.

Its file is that of any `PretrainedNetwork`, with one more tensor: the graph, the tokenizer or the
preparation of images, and the labels, as compressed JSON. The file's checksum covers that too. It
holds no code: a graph can name only gossamer's own operators.
"""

import dataclasses
import functools
import hashlib
import json
import os
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ...files import caching
from ...kernels import calls
from ...models import compiled
from ...onnx_graphs import storage
from ...onnx_graphs.function import GraphFunction
from ..files import packed_file, weight_file
from ..pretrained import network
from ..pretrained.network import PretrainedNetwork
from ._heads import Head
from ._images import ImageReader
from ._texts import MASK, Batch, TextReader

FORMAT = "gossamer-standalone-1"
_DESCRIPTION = "[description]"  # the name of that tensor among the parameters
_LARGEST_DESCRIPTION = 2**30  # bytes; a tokenizer of 250,000 words has 17 million
_SOURCES = (
    "core/quantization",
    "core/onnx_graphs",
    "core/kernels",
    "core/layers",
    "core/depthwise.py",
)
_READERS = {"texts": TextReader, "images": ImageReader}


@dataclasses.dataclass(frozen=True, eq=False)
class StandaloneModel(PretrainedNetwork):
    """What `load_pretrained` gives for a file of ``gossamer quantize``. Call it.

    Each shape is compiled at its first use, and kept in the cache for later processes.

    Example:
        With a file of sentence-transformers/all-MiniLM-L6-v2::

            model = gossamer.load_pretrained("minilm.safetensors")
            embeddings = model(["A cat sits.", "Stocks fell."])
    """

    reader: TextReader | ImageReader | None = dataclasses.field(default=None, repr=False)
    head: Head | None = dataclasses.field(default=None, repr=False)

    def __call__(self, *inputs: Any) -> Any:
        """The model's answers, as arrays of NumPy.

        Args:
            *inputs: for a model of the hub, one list: of texts, of pairs of texts, or of images as
                paths, images of Pillow or uint8 arrays. Else the arrays of the graph, in its order
                or as one dictionary.

        Returns:
            Embeddings [inputs, size], logits [inputs, labels], or scores [inputs]; for a model that
            labels tokens, a list of logits [tokens, labels]. For arrays, the graph's outputs.
        """
        if self.reader is None or (len(inputs) == 1 and isinstance(inputs[0], Mapping)):
            return jax.device_get(self._run_graph(self.params, *inputs))
        if len(inputs) != 1 or isinstance(inputs[0], str | os.PathLike) or not len(inputs[0]):
            raise TypeError("this model takes one list with at least one input, as in model([x]).")
        assert self.head is not None
        answers: list[Any] = [None] * len(inputs[0])
        for positions, batch in self.reader.batches(list(inputs[0])):
            for row, (position, x) in enumerate(zip(positions, self._answer(batch), strict=False)):
                has_padding = self.head.kind == "tokens" and MASK in batch
                answers[position] = x[: batch[MASK][row].sum()] if has_padding else x
        return answers if self.head.kind == "tokens" else np.stack(answers)

    def classify(self, inputs: Sequence[Any]) -> list[Any]:
        """The label of each text or image.

        A model of several labels gives a list of those that apply. A model that labels tokens gives
        a list of pairs: each word of the text, and the label of its first token.
        """
        if self.head is None or self.head.kind in ("embedding", "score"):
            raise ValueError("this model has no labels; call it for its embeddings or scores.")
        labels, logits = self.head.labels, self(inputs)
        if self.head.kind == "class":
            return [labels[number] for number in logits.argmax(-1)]
        if self.head.kind == "classes":
            return [
                [labels[number] for number in np.flatnonzero(row > 0).tolist()] for row in logits
            ]
        assert isinstance(self.reader, TextReader)
        rows = zip(inputs, self.reader.encode(inputs), logits, strict=True)
        return [_label_words(*row, labels) for row in rows]

    def save(self, path: str | os.PathLike[str]) -> None:
        """Atomically writes the file that `load_pretrained` opens without a function."""
        description = np.frombuffer(zlib.compress(self._description), np.uint8)
        params = self.params | {_DESCRIPTION: jax.device_put(description)}
        PretrainedNetwork(self.function, params, self.report).save(path)

    def _answer(self, batch: Batch) -> np.ndarray:
        names = sorted(batch)

        def answer(params: Any, *arrays: Any) -> list[jax.Array]:
            assert self.head is not None
            given = dict(zip(names, arrays, strict=True))
            return [self.head.answer(self.function(params, given), given)]

        arrays = [batch[name] for name in names]
        return np.asarray(self._programs.run(answer, self._weights, arrays[0].shape, *arrays)[0])

    @functools.cached_property
    def _run_graph(self) -> Callable[..., Any]:
        return jax.jit(self.apply)

    @functools.cached_property
    def _weights(self) -> compiled.Weights:
        return compiled.Weights(self.params)

    @functools.cached_property
    def _programs(self) -> compiled.Programs:
        variant = f"{hashlib.sha256(self._description).hexdigest()} {calls.register()}"
        folder = caching.cache_dir() / "standalone" / "programs"
        return compiled.Programs(folder, _SOURCES, network.deployed, variant)

    @functools.cached_property
    def _description(self) -> bytes:
        assert isinstance(self.function, GraphFunction)
        description = {"format": FORMAT, "graph": storage.encode(self.function)}
        if self.reader is not None and self.head is not None:
            key = "texts" if isinstance(self.reader, TextReader) else "images"
            description[key] = dataclasses.asdict(self.reader)
            description["head"] = dataclasses.asdict(self.head)
        return json.dumps(description).encode()


def load_pretrained(
    path: str | os.PathLike[str], apply: Callable[..., Any] | None = None, like: Any = None
) -> Any:
    """Loads a quantized network, whether it was rounded or trained, by a call or by the command.

    Args:
        path: the file.
        apply: its float function or module; a file of ``gossamer quantize`` has its own.
        like: the float parameters of a function, or their shapes; needed only where they are more
            than dictionaries, lists and tuples.

    Returns:
        A `PretrainedNetwork`; without `apply`, a `StandaloneModel`.

    Raises:
        ValueError: if the file is of another format or network, or damaged.

    Example:
        >>> small = load_pretrained("model.safetensors", apply)
    """
    if apply is not None:
        return network.load_pretrained(path, apply, like)
    loaded = network.load_pretrained(path, _no_function)
    if not isinstance(loaded.params, dict) or _DESCRIPTION not in loaded.params:
        raise ValueError(f"{os.fspath(path)}: holds weights alone; give their function as `apply`.")
    params = dict(loaded.params)
    with packed_file.refuse_damage(path, weight_file.KIND):
        packed = np.asarray(params.pop(_DESCRIPTION)).tobytes()
        description = json.loads(zlib.decompressobj().decompress(packed, _LARGEST_DESCRIPTION))
        is_known = description["format"] == FORMAT
    if not is_known:
        raise ValueError(f"{os.fspath(path)}: is of a later release of gossamer; upgrade it.")
    with packed_file.refuse_damage(path, weight_file.KIND):
        function = storage.decode(description["graph"], params)
        readers = (kind(**description[key]) for key, kind in _READERS.items() if key in description)
        head = Head(**description["head"]) if "head" in description else None
        return StandaloneModel(function, params, loaded.report, next(readers, None), head)


def _no_function(*_: Any) -> None:
    """Stands in while a file is read."""


def _label_words(
    text: str, encoding: Any, logits: np.ndarray, labels: Sequence[str]
) -> list[tuple[str, str]]:
    """Each word as it stands in the text, with the label of its first token."""
    words, of_tokens = encoding.word_ids, [labels[int(number)] for number in logits.argmax(-1)]
    return [
        (text[slice(*encoding.word_to_chars(word))], of_tokens[words.index(word)])
        for word in dict.fromkeys(words)
        if word is not None
    ]
