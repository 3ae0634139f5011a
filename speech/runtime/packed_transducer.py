"""Runs packed transducers through `transcriber`, with networks in NumPy.

No compilation or export step is needed.

A *packed* model is one safetensors file, whose weights may be quantized integers (*codes*).
`Layers` runs its layers by name, with their quantizers. An `ArrayNetwork` is a function with the
shapes of its inputs and outputs, like an ONNX graph; "rows" is its batch axis, one row per
hypothesis. `packed_file.refuse_damage` reports an error in its block as a damaged file.
"""

import json
import os
from collections.abc import Mapping, Sequence

import numpy as np

from ...core.quantization.files import packed_file
from ..config import packed_language_model, private_paths, stored_paths
from ..config.language_model import LanguageModelConfig
from ..config.packed_recognizer import FORMATS, REMEDY, read_header
from ..config.transducer import TransducerConfig
from ..graphs import spelling
from ..text import Vocabulary
from . import description, shape_checks, trunk
from .numpy_layers import ArrayNetwork, Layers, join_pairs, log_softmax, read_layers
from .numpy_matmul import State, Value
from .transcriber.networks import BatchEncoder
from .transcriber.transcriber import Transcriber

# Frames times gates that are encoded at once, 64 MB. With 256 cells that is a batch of long chunks.
_MAX_GATES = 1 << 24


def read(
    path: str | os.PathLike,
    models: Mapping[str, tuple[str | os.PathLike, float]] | None = None,
    length_reward: float = 0.0,
) -> Transcriber:
    """Loads a recognizer that runs without JAX.

    Args:
        path: its file.
        models: language models for the beam search, "external" and "source": their files or run
            folders, or ARPA files of words, and their weights.
        length_reward: added for each label.

    Raises:
        ValueError: if the file is not a packed recognizer of this version, or a language model has
            other labels.
    """
    header, tensors = packed_file.read_tensors(path, FORMATS, "recognizer", REMEDY)
    with packed_file.refuse_damage(path, "recognizer"):
        config, vocabulary = read_header(header)
        variables = packed_file.decode(tensors, json.loads(header.get("codes", "{}")))
    # The name of the frozen encoder (`trunk`), or None for log-mel features. The file holds no
    # local paths, so they are restored from its run folder; the digest must match the header's.
    name = stored_paths.find_trunk(private_paths.restore_transducer(config, path), path).model.trunk
    trunk.check(path, name, header.get("trunk"))
    with packed_file.refuse_damage(path, "recognizer"):
        trunk_size = None if name is None else trunk.find(name).size
        shape_checks.check(
            variables, shape_checks.of_transducer(config.model, len(vocabulary), trunk_size)
        )
    layers = read_layers(path, "recognizer", header, config.quantize, variables)
    with packed_file.refuse_damage(path, "recognizer"):
        networks = {
            "encoder": encoder(layers, config.model),
            "predictor": predictor(layers, config.model),
            "joiner": joiner(layers, config.model),
        }
    models = models or {}
    networks |= {name: read_language_model(file, vocabulary) for name, (file, _) in models.items()}
    manifest = description.describe(config, vocabulary)
    manifest |= {
        "weights": {name: weight for name, (_, weight) in models.items()},
        "length_reward": length_reward,
    }
    front_end = description.front_end(config.data) if name is None else trunk.find(name)
    return Transcriber.of(manifest, front_end, networks)


def read_language_model(path: str | os.PathLike, vocabulary: Vocabulary) -> ArrayNetwork:
    """A packed or ARPA language model as a network; it must have the recognizer's labels.

    The network reads one label per call, and gives the log probabilities of the next. Raises
    `ValueError` if the file is damaged, or its labels are not those of `vocabulary`.
    """
    if spelling.is_arpa(path):
        return speller(spelling.read(path, vocabulary))
    # `path` may be a run folder; `kind` names the file in error messages.
    file, kind = packed_language_model.find(path), "language model"
    header, tensors = packed_file.read_tensors(
        file, packed_language_model.FORMATS, kind, packed_language_model.REMEDY
    )
    with packed_file.refuse_damage(file, kind):
        config, model_vocabulary, policy_name = packed_language_model.read_header(header)
        variables = packed_file.decode(tensors, json.loads(header.get("codes", "{}")))
        shape_checks.check(variables, shape_checks.of_language_model(config, len(model_vocabulary)))
    layers = read_layers(file, kind, header, policy_name, variables)
    with packed_file.refuse_damage(file, kind):
        network = language_model(layers, config)
    if model_vocabulary != vocabulary:
        raise ValueError(
            f"{os.fspath(path)}: a language model of other labels than the recognizer's; train it "
            "with `--labels-of` that recognizer."
        )
    return network


def encoder(layers: Layers, config: TransducerConfig) -> BatchEncoder:
    """A transducer's encoder in NumPy, with the inputs and outputs of its ONNX export.

    It maps `frames` ``[time, features]`` to `encoded` ``[reduced time, joiner_size]``. To stream, a
    unidirectional encoder also takes and returns each layer's LSTM state (`hidden_k`, `cell_k`) and
    look-ahead buffer (`waiting_k`). With look-ahead, `padding` ``[1]`` is the number of zero frames
    that flush the buffers at the end.
    """
    size, layer_numbers = config.encoder_size, range(1, config.encoder_layers + 1)
    state_shapes: dict[str, list[int | str]] = {}
    if not config.bidirectional:
        state_shapes |= {
            f"{part}_{layer}": [1, size] for layer in layer_numbers for part in State._fields
        }
    if config.lookahead:
        state_shapes |= {f"waiting_{layer}": ["waiting", size] for layer in layer_numbers}

    def encode(
        features: Sequence[np.ndarray], padding: int, states_before: Mapping[str, np.ndarray]
    ) -> tuple[list[np.ndarray], dict[str, np.ndarray]]:
        """Encodes sequences that start from one state; the next state is valid for only one."""
        next_states = {}
        hidden, lengths = np.concatenate(features), [len(frames) for frames in features]
        # `reduce_after` lists the layers after which the frame rate is halved; 0 is the input.
        if 0 in config.reduce_after:
            hidden, lengths = _reduce(hidden, lengths)
        for layer in layer_numbers:
            state = None
            if f"hidden_{layer}" in states_before:
                state = State(states_before[f"hidden_{layer}"], states_before[f"cell_{layer}"])
            # Quantized codes pass only from one LSTM straight to the next.
            returns_codes = layer < config.encoder_layers and not config.lookahead
            hidden, state = layers.lstm(
                f"encoder_{layer}", hidden, state, rounds=returns_codes, lengths=lengths
            )
            next_states |= {f"{part}_{layer}": value for part, value in state._asdict().items()}
            if config.lookahead:
                assert isinstance(hidden, np.ndarray)
                past, sequences = states_before.get(f"waiting_{layer}", hidden[:0]), []
                for sequence in _split(hidden, lengths):
                    frames, next_states[f"waiting_{layer}"] = layers.look_ahead(
                        f"lookahead_{layer}", sequence, past, padding
                    )
                    sequences.append(frames)
                hidden, lengths = np.concatenate(sequences), [len(frames) for frames in sequences]
            if layer in config.reduce_after:
                hidden, lengths = _reduce(hidden, lengths)
        return _split(layers.dense("encoder_projection", hidden), lengths), next_states

    def run(frames: np.ndarray, padding: np.ndarray | None = None, **states_before: np.ndarray):
        (encoded,), states = encode(
            [frames], 0 if padding is None else int(padding[0]), states_before
        )
        return [encoded, *(states[name] for name in state_shapes)]

    def run_all(features: list[np.ndarray]) -> list[np.ndarray]:
        # Encode in groups of about `_MAX_GATES` gate values, to bound the memory.
        groups = np.cumsum([len(frames) for frames in features]) * 4 * size // _MAX_GATES
        encoded = []
        for group in np.unique(groups):
            members = [features[index] for index in np.flatnonzero(groups == group)]
            # Whole recordings start without a state, and flush their look-ahead with zero frames.
            encoded += encode(members, config.lookahead, {})[0]
        return encoded

    outputs = {f"next_{name}": shape for name, shape in state_shapes.items()}
    return BatchEncoder(
        {"frames": ["time", "features"], **state_shapes},
        {"encoded": ["encoded_time", config.joiner_size], **outputs},
        run,
        run_all,
    )


def _reduce(frames: Value, lengths: list[int]) -> tuple[Value, list[int]]:
    """Halves the frame rate of sequences; returns their frames and their lengths."""
    return join_pairs(frames, lengths), [(length + 1) // 2 for length in lengths]


def _split(frames: np.ndarray, lengths: list[int]) -> list[np.ndarray]:
    """Splits concatenated frames into sequences of these lengths."""
    return np.split(frames, np.cumsum(lengths)[:-1])


def predictor(layers: Layers, config: TransducerConfig) -> ArrayNetwork:
    """Returns a network for one step of the predictor, with its projection to the joiner.

    It maps `tokens` and the LSTM's `hidden` and `cell` to the projected vector and the next state.
    """
    step = layers.reader("predictor")  # embeds the tokens, and advances the LSTM

    def run(tokens: np.ndarray, hidden: np.ndarray, cell: np.ndarray):
        state = step(tokens, State(hidden, cell))
        return [layers.dense("predictor_projection", state.hidden), *state]

    state = {part: ["rows", config.predictor_size] for part in State._fields}
    return ArrayNetwork(
        {"tokens": ["rows"], **state}, {"predicted": ["rows", config.joiner_size]}, run
    )


def joiner(layers: Layers, config: TransducerConfig) -> ArrayNetwork:
    """Returns a network from pairs of encoder and predictor vectors to label log probabilities."""
    merge = np.multiply if config.joiner == "multiplicative" else np.add

    def run(encoded: np.ndarray, predicted: np.ndarray):
        return [log_softmax(layers.dense("output", np.tanh(merge(encoded, predicted))))]

    pair = {name: ["rows", config.joiner_size] for name in ("encoded", "predicted")}
    return ArrayNetwork(pair, {"log_probs": ["rows", len(layers.parameter("output/bias"))]}, run)


def language_model(layers: Layers, config: LanguageModelConfig) -> ArrayNetwork:
    """One step of an LSTM language model in NumPy, with the interface of its ONNX export.

    It maps `tokens` ``[rows]`` and each layer's `hidden_k` and `cell_k` ``[rows, size]`` to the
    `log_probs` ``[rows, labels]`` of the next label, followed by the next states.
    """
    names = [f"layer_{layer}" for layer in range(1, config.layers + 1)]
    step_first_layer = layers.reader(names[0])  # includes the embedding of the tokens

    def run(tokens: np.ndarray, **states: np.ndarray):
        next_states, x = [], np.zeros(0)
        for layer, name in enumerate(names, start=1):
            state = State(*(states[f"{part}_{layer}"] for part in State._fields))
            state = step_first_layer(tokens, state) if layer == 1 else layers.step(name, x, state)
            # The next LSTM reads the hidden state as it is quantized; the output layer has a
            # quantizer of its own.
            x = layers.seen(name, state.hidden) if layer < len(names) else state.hidden
            next_states += state
        return [log_softmax(layers.dense("output", x)), *next_states]

    state_shapes = {
        f"{part}_{layer}": ["rows", config.size]
        for layer in range(1, config.layers + 1)
        for part in State._fields
    }
    outputs = {"log_probs": ["rows", len(layers.parameter("output/bias"))]}
    return ArrayNetwork(
        {"tokens": ["rows"], **state_shapes},
        outputs | {f"next_{name}": shape for name, shape in state_shapes.items()},
        run,
    )


def speller(model: spelling.Spelling) -> ArrayNetwork:
    """One step of a word n-gram model, with log probabilities of the next character."""
    state = ["rows", spelling.STATE]
    outputs = {"log_probs": ["rows", model.width], "next_state": state}
    return ArrayNetwork({"tokens": ["rows"], "state": state}, outputs, model)
