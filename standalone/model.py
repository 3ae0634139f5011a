"""A quantized network that includes its graph, and its preprocessing of texts, images or audio.

It is saved as any `PretrainedNetwork` is, with one more tensor: the graph, the tokenizer or the
preparation of images or sound, and the labels, as compressed JSON. The file's checksum covers that
too. It holds no code: a graph can name only gossamer's own operators.

The graph (`GraphFunction`) is the model's ONNX graph as a JAX function. Its "checks" detect invalid
inputs at run time, such as an index beyond an embedding table. A "reader" preprocesses texts,
images or audio into batches. A "head" turns the graph's outputs into "answers": embeddings, logits
or scores. The "description" is the JSON named above.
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
from jax.core import Tracer

from ..core.files import caching
from ..core.guards import limits
from ..core.kernels.cpp import calls
from ..core.onnx_graphs import storage
from ..core.onnx_graphs.function import GraphFunction
from ..core.onnx_graphs.positions import limit_length
from ..core.programs import compiled
from ..core.programs.weights import Weights
from ..core.quantization.files import packed_file, weight_file
from ..core.quantization.fusion.inference import Inference
from ..core.quantization.packed import loading, network
from ..core.quantization.packed.network import PretrainedNetwork, for_inference
from ..vision.image_files.image_rules import ImageRules
from . import _answers
from ._heads import Head
from ._images import ImageReader
from ._sounds import SoundReader
from ._texts import MASK, Batch, TextReader

FORMAT = "gossamer-standalone-3"
# The first lacks prompts, sound and spans; both lack `truncation_side` and the rules of images.
_EARLIER_FORMATS = "gossamer-standalone-1", "gossamer-standalone-2"
_DESCRIPTION = "[description]"  # the name of that tensor among the parameters
_SOURCES = (
    "standalone",
    "core/quantization",
    "core/onnx_graphs",
    "core/depthwise.py",
    "core/jax_tools",
    "core/kernels",
    "core/layers",
    "core/programs",
)
_READERS = {"texts": TextReader, "images": ImageReader, "sounds": SoundReader}


@dataclasses.dataclass(frozen=True, eq=False)
class StandaloneModel(PretrainedNetwork):
    """What `load_pretrained` gives for a file of ``gossamer quantize``. Call it.

    Each shape is compiled at its first use, and kept in the cache for later processes.

    Example:
        With a file of sentence-transformers/all-MiniLM-L6-v2::

            model = gossamer.load_pretrained("minilm.safetensors")
            embeddings = model(["A cat sits.", "Stocks fell."])
    """

    reader: TextReader | ImageReader | SoundReader | None = dataclasses.field(
        default=None, repr=False
    )
    head: Head | None = dataclasses.field(default=None, repr=False)

    def __call__(self, *inputs: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Returns the model's answers, as arrays of NumPy.

        Args:
            *inputs: for a model of the hub, one list: of texts, of pairs of texts, of images as
                paths, images of Pillow or uint8 arrays, or of recordings as paths or waveforms at
                the model's rate. Else the arrays of the graph, in its order or as one dictionary.

        Returns:
            Embeddings [inputs, size], logits [inputs, labels], or scores [inputs]. A list of logits
            where lengths differ: [tokens, labels], [frames, labels], or [2, tokens] for the start
            and the end of an answer. For arrays, the graph's outputs.

        Raises:
            ValueError: if an index lies beyond its table, or an answer to a list holds NaN.
        """
        are_named_arrays = len(inputs) == 1 and isinstance(inputs[0], Mapping)
        if self.reader is None or are_named_arrays:  # There is nothing to preprocess.
            return self._run_graph(*inputs)
        if len(inputs) != 1 or isinstance(inputs[0], str | os.PathLike) or not len(inputs[0]):
            raise TypeError(
                "call this model with a single non-empty list of inputs, as in model([x])."
            )
        assert self.head is not None
        answers = self._answer_in_batches(list(inputs[0]))
        # Answers per token or per frame differ in length, so they cannot be stacked.
        return answers if self.head.kind in ("tokens", "ctc", "span") else np.array(answers)

    def classify(self, inputs: Sequence[Any]) -> list[Any]:
        """Returns the label of each text or image.

        A model of several labels gives a list of those that apply. A model that labels tokens gives
        a list of pairs: each word of the text, and the label of its first token.
        """
        if self.head is None or self.head.kind not in ("class", "classes", "tokens"):
            raise ValueError(
                "`classify` requires a classifier, but this model has no labels. Call "
                "`model(inputs)` to get its embeddings or scores."
            )
        labels, logits = self.head.labels, self(inputs)
        if self.head.kind == "class":  # exactly one label per input
            return [labels[index] for index in logits.argmax(-1)]
        if self.head.kind == "classes":  # multi-label: a positive logit is a probability above 1/2
            indices_by_input = [np.flatnonzero(row > 0).tolist() for row in logits]
            return [[labels[index] for index in indices] for indices in indices_by_input]
        assert isinstance(self.reader, TextReader)
        encodings = self.reader.encode(inputs)  # They map tokens back to words.
        return [
            _answers.label_words(text, encoding, token_logits, labels)
            for text, encoding, token_logits in zip(inputs, encodings, logits, strict=True)
        ]

    def transcribe(self, sounds: Sequence[Any]) -> list[str]:
        """Decodes each recording, a path or a waveform, by the best path of CTC."""
        if self.head is None or self.head.kind != "ctc":
            raise ValueError(
                "`transcribe` requires a speech recognition model, but this model has no CTC head."
            )
        return [_answers.decode_ctc(logits, self.head.labels) for logits in self(sounds)]

    def answer(self, pairs: Sequence[tuple[str, str]]) -> list[str]:
        """Finds, for each pair of a question and a passage, the part of it that answers best."""
        if self.head is None or self.head.kind != "span":
            raise ValueError(
                "`answer` requires a question-answering head, which this model does not have."
            )
        if isinstance(pairs, str) or any(isinstance(pair, str) for pair in pairs):
            raise TypeError("`pairs` must be a list of string pairs, as in [(question, passage)].")
        assert isinstance(self.reader, TextReader)
        max_tokens = self.reader.max_length
        # Truncating a passage could remove the answer, so a pair that is too long is an error. The
        # tokenizer always truncates; a limit of one token more reveals such pairs.
        encodings = self.reader.cut_at(max_tokens + 1).encode(pairs)
        if any(len(encoding) > max_tokens for encoding in encodings):
            raise ValueError(
                f"a question and its passage together must have at most {max_tokens} tokens; split "
                "the passage into shorter parts."
            )
        rows = zip(pairs, encodings, self(pairs), strict=True)
        return [_answers.find_span(pair[1], encoding, logits) for pair, encoding, logits in rows]

    def save(self, path: str | os.PathLike[str]) -> None:
        """Writes the file that `load_pretrained` opens without a function, atomically."""
        description = np.frombuffer(zlib.compress(self._description), np.uint8)
        params = self.params | {_DESCRIPTION: jax.device_put(description)}
        PretrainedNetwork(self.function, params, self.report).save(path)

    def _answer_in_batches(self, items: list[Any]) -> list[Any]:
        """Returns the model's output for each text, image or recording, in the given order."""
        assert self.reader is not None
        assert self.head is not None
        answers: list[Any] = [None] * len(items)
        # The reader preprocesses and regroups the items; `positions` are their indices in `items`.
        for positions, batch in self.reader.batches(items):
            batch_answers = self._answer(batch)
            # The batch may have been padded with further examples, which `zip` drops.
            for row, (position, answer) in enumerate(zip(positions, batch_answers, strict=False)):
                if MASK in batch:  # The attention mask shows which tokens or frames are padding.
                    answer = self.head.trim(answer, batch[MASK][row])
                if np.isnan(answer).any():  # `argmax` would silently choose the first label.
                    raise ValueError(
                        f"the model gives NaN for the input at index {position}, "
                        f"{items[position]!r:.60}. Remove that input from the list."
                    )
                answers[position] = answer
        return answers

    def _answer(self, batch: Batch) -> np.ndarray:
        """Returns the embeddings, logits or scores of one preprocessed batch.

        Compiled code cannot raise, so it returns a flag that says whether all input checks passed.
        Only if one failed does a slower variant run, to raise an error that names it.
        """
        function = self._graph_function
        graph_inputs = {declared.name: batch[declared.name] for declared in function.inputs}
        named_inputs = function.name_inputs(self.params, graph_inputs)

        def answer(params: Any, *arrays: Any) -> list[jax.Array]:
            """Runs the graph and the head; `arrays` are the values of `named_inputs`, in order."""
            assert self.head is not None
            traced_inputs = dict(zip(named_inputs, arrays, strict=True))
            outputs, is_valid = function.run_with_validity(params, traced_inputs)
            return [self.head.answer(outputs, traced_inputs), is_valid]

        arrays = [*named_inputs.values()]
        cache_key = arrays[0].shape  # `answer` is compiled once for each shape.
        answers, is_valid = self._programs.run(answer, self._weights, cache_key, *arrays)
        if not np.asarray(is_valid):  # faster than `bool` of a JAX array
            function.run_and_verify(self._run_with_checks, self.params, named_inputs)
        return np.asarray(answers)

    def _run_graph(self, *inputs: Any) -> Any:
        """Runs the graph without preprocessing or head; outside ``jit``, invalid inputs raise."""
        function = self._graph_function
        named_inputs = function.name_inputs(self.params, *inputs)
        outputs, is_valid = self._run_with_validity(self.params, named_inputs)
        if any(isinstance(x, Tracer) for x in jax.tree.leaves(outputs)):
            return outputs  # The caller is tracing, so `is_valid` has no value to test.
        # If a check has failed, or a float64 input needs more digits than float32 has, run again
        # with each check reported separately, to raise an error that names the cause.
        if not np.asarray(is_valid) or function.loses_units(named_inputs):
            function.run_and_verify(self._run_with_checks, self.params, named_inputs)
        return jax.tree.map(np.asarray, outputs)  # which is faster than `jax.device_get`

    @property
    def _graph_function(self) -> GraphFunction:
        assert isinstance(self.function, GraphFunction)
        return self.function

    @functools.cached_property
    def _run_with_validity(self) -> Callable[..., Any]:
        """The compiled graph, which returns its outputs and whether all input checks passed."""
        return Inference(network.deployed(self._graph_function.run_with_validity))

    @functools.cached_property
    def _run_with_checks(self) -> Callable[..., Any]:
        """The jitted graph that reports which check failed; it is compiled only after a failure."""
        return jax.jit(network.deployed(self._graph_function.run_with_checks))

    @functools.cached_property
    def _weights(self) -> Weights:
        """The parameters as `_programs` passes them; small ones become compile-time constants."""
        return Weights(self.params, embeds_small=True)

    @functools.cached_property
    def _programs(self) -> compiled.ProgramCache:
        """This model's compiled functions, cached on disk so that later processes start fast."""
        # The compiled code depends on both of these, so they are part of the cache key.
        graph_digest = hashlib.sha256(self._description).hexdigest()
        has_native_kernels = calls.register()
        variant = f"{graph_digest} {has_native_kernels}"
        folder = caching.cache_dir() / "standalone" / "programs"
        return compiled.ProgramCache(folder, _SOURCES, for_inference, variant)

    @functools.cached_property
    def _description(self) -> bytes:
        """The JSON of the graph, the preprocessing and the head, which `save` stores."""
        description = {"format": FORMAT, "graph": storage.encode(self._graph_function)}
        if self.reader is not None and self.head is not None:
            key = next(key for key, kind in _READERS.items() if isinstance(self.reader, kind))
            description[key] = dataclasses.asdict(self.reader)
            description["head"] = dataclasses.asdict(self.head)
        return json.dumps(description).encode()


def load_model(path: str | os.PathLike[str]) -> StandaloneModel:
    """Loads a file that holds its own graph, as compressed JSON in a tensor among the weights."""
    loaded = loading.load_weights(path, _no_function)
    if not isinstance(loaded.params, dict) or _DESCRIPTION not in loaded.params:
        raise ValueError(
            f"{os.fspath(path)}: the file contains only weights, without a computation graph. Pass "
            "the original float function or module as `apply`, as in load_pretrained(path, Net())."
        )
    params = dict(loaded.params)
    text = _unpack_description(path, np.asarray(params.pop(_DESCRIPTION)).tobytes())
    # `refuse_damage` turns parsing errors into a ValueError that calls the file damaged. A newer
    # format is not damage, so that error is raised between the two blocks.
    with packed_file.refuse_damage(path, weight_file.KIND):
        description = json.loads(text)
        is_known = description["format"] in (FORMAT, *_EARLIER_FORMATS)
    if not is_known:
        raise ValueError(
            f"{os.fspath(path)}: the file was written by a later release of gossamer. Upgrade "
            "gossamer to load it."
        )
    with packed_file.refuse_damage(path, weight_file.KIND):
        function = storage.decode(description["graph"], params)
        reader = _make_reader(description, function, params)
        head = Head(**description["head"]) if "head" in description else None
        return StandaloneModel(function, params, loaded.report, reader, head)


def _make_reader(
    description: Mapping[str, Any], function: GraphFunction, params: Mapping[str, Any]
) -> TextReader | ImageReader | SoundReader | None:
    """Builds the preprocessor that a file describes; None if the model takes plain arrays.

    A file of an earlier format lacks some settings, which are filled in here.
    """
    reader = None
    for key, reader_class in _READERS.items():
        if key in description:
            reader = reader_class(**description[key])
            break
    if description["format"] not in _EARLIER_FORMATS:
        return reader
    if isinstance(reader, TextReader):
        # The stored limit may exceed the model's position embeddings, which would give NaN.
        max_tokens = limit_length(function.graph, params, reader.max_length, reader.pad_id)
        return reader.cut_at(max_tokens)
    if isinstance(reader, ImageReader):
        # Preprocess images as the release that wrote this format did, 0.4 or 0.5.
        is_first_format = description["format"] == "gossamer-standalone-1"
        rules = ImageRules.V0_4 if is_first_format else ImageRules.V0_5
        return dataclasses.replace(reader, rules=rules)
    return reader


def _unpack_description(path: str | os.PathLike[str], packed: bytes) -> bytes:
    """Decompresses a file's description; raises if it exceeds the decompression limit."""
    base_bytes, ratio = limits.UNPACKED
    max_bytes = base_bytes + ratio * len(packed)
    with packed_file.refuse_damage(path, weight_file.KIND):
        # Stop one byte beyond the limit, which is enough to show that it is exceeded.
        text = zlib.decompressobj().decompress(packed, max_bytes + 1)
    if len(text) > max_bytes:
        raise ValueError(
            f"{os.fspath(path)}: the model's graph and preprocessing settings exceed the "
            f"decompression limit of {max_bytes:,} bytes. Quantize the original model again."
        )
    return text


def _no_function(*_: Any) -> None:
    """A placeholder for the model function, until the file's own graph has been decoded."""
