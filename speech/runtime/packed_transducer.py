"""Runs packed transducers through `transcriber`, with networks in NumPy.

No compilation or export step is needed.

`Layers` runs a packed model's layers by name, with their quantizers. An `ArrayNetwork` is a
function with the shapes of its inputs and outputs, like an ONNX graph; "rows" is its batch axis,
one row per hypothesis. `packed_file.refuse_damage` reports an error in its block as a damaged file.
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
from ..features.definition import read_features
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
    # A frozen encoder (`trunk`) may replace the log-mel features. The file holds only its digest
    # and no local paths, so these are restored from the file's run folder.
    local_config = private_paths.restore_transducer(config, path)
    trunk_name = stored_paths.find_trunk(local_config, path).model.trunk
    trunk.check(path, trunk_name, header.get("trunk"))
    with packed_file.refuse_damage(path, "recognizer"):
        size = (read_features(config.data) if trunk_name is None else trunk.find(trunk_name)).size
        shape_checks.check(
            variables, shape_checks.of_transducer(config.model, len(vocabulary), size)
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
    front_end = description.front_end(config.data) if trunk_name is None else trunk.find(trunk_name)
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
    state_shapes = _encoder_state_shapes(config)

    def run(frames: np.ndarray, padding: np.ndarray | None = None, **states_before: np.ndarray):
        num_zero_frames = 0 if padding is None else int(padding[0])
        (encoded,), states = _encode(layers, config, [frames], num_zero_frames, states_before)
        return [encoded, *(states[name] for name in state_shapes)]

    def run_all(features: list[np.ndarray]) -> list[np.ndarray]:
        # Encode in groups of about `_MAX_GATES` LSTM gate values, to bound the memory.
        gates_per_frame = 4 * config.encoder_size
        frames_so_far = np.cumsum([len(frames) for frames in features])
        group_of_recording = frames_so_far * gates_per_frame // _MAX_GATES
        all_encoded = []
        for group in np.unique(group_of_recording):
            members = [features[index] for index in np.flatnonzero(group_of_recording == group)]
            # Whole recordings start without a state, and flush their look-ahead with zero frames.
            encoded, _ = _encode(layers, config, members, config.lookahead, states_before={})
            all_encoded += encoded
        return all_encoded

    outputs = {f"next_{name}": shape for name, shape in state_shapes.items()}
    return BatchEncoder(
        {"frames": ["time", "features"], **state_shapes},
        {"encoded": ["encoded_time", config.joiner_size], **outputs},
        run,
        run_all,
    )


def _encoder_state_shapes(config: TransducerConfig) -> dict[str, list[int | str]]:
    """Returns the name and shape of each array that a streaming encoder carries between chunks."""
    size, layer_numbers = config.encoder_size, range(1, config.encoder_layers + 1)
    shapes: dict[str, list[int | str]] = {}
    if not config.bidirectional:
        for layer in layer_numbers:
            shapes[f"hidden_{layer}"] = [1, size]
            shapes[f"cell_{layer}"] = [1, size]
    if config.lookahead:
        for layer in layer_numbers:
            shapes[f"waiting_{layer}"] = ["waiting", size]  # a varying number of buffered frames
    return shapes


def _encode(
    layers: Layers,
    config: TransducerConfig,
    features: Sequence[np.ndarray],
    padding: int,
    states_before: Mapping[str, np.ndarray],
) -> tuple[list[np.ndarray], dict[str, np.ndarray]]:
    """Runs the encoder: LSTM layers, each with optional look-ahead and halving of the frame rate.

    Args:
        layers: the model's weights and quantizers.
        config: its architecture.
        features: ``[time, features]`` of each sequence. They are concatenated instead of padded.
        padding: zero frames that the look-ahead appends, at the end of a recording; else 0.
        states_before: when streaming, each layer's LSTM state and look-ahead buffer; else empty.

    Returns:
        The encoder vectors of each sequence, and the states for the next chunk of a stream, which
        are only valid for a single sequence.
    """
    next_states = {}
    hidden = np.concatenate(features)
    lengths = [len(frames) for frames in features]
    # `reduce_after` lists the layers after which the frame rate is halved; 0 is the input.
    if 0 in config.reduce_after:
        hidden, lengths = _reduce(hidden, lengths)
    for layer in range(1, config.encoder_layers + 1):
        state = None
        if f"hidden_{layer}" in states_before:
            state = State(states_before[f"hidden_{layer}"], states_before[f"cell_{layer}"])
        # Quantized outputs pass only from one LSTM straight to the next.
        feeds_lstm = layer < config.encoder_layers and not config.lookahead
        hidden, state = layers.lstm(
            f"encoder_{layer}", hidden, state, rounds=feeds_lstm, lengths=lengths
        )
        next_states[f"hidden_{layer}"] = state.hidden
        next_states[f"cell_{layer}"] = state.cell

        if config.lookahead:  # adds weighted future frames, within each sequence
            assert isinstance(hidden, np.ndarray)
            buffered = states_before.get(f"waiting_{layer}", hidden[:0])
            sequences = []
            for sequence in _split(hidden, lengths):
                ready, waiting = layers.look_ahead(
                    f"lookahead_{layer}", sequence, buffered, padding
                )
                sequences.append(ready)
                next_states[f"waiting_{layer}"] = waiting
            hidden = np.concatenate(sequences)
            lengths = [len(frames) for frames in sequences]
        if layer in config.reduce_after:
            hidden, lengths = _reduce(hidden, lengths)
    encoded = layers.dense("encoder_projection", hidden)
    return _split(encoded, lengths), next_states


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
    step_first_layer = layers.reader("layer_1")  # includes the embedding of the tokens

    def run(tokens: np.ndarray, **states: np.ndarray):
        state = step_first_layer(tokens, State(states["hidden_1"], states["cell_1"]))
        next_states = [state.hidden, state.cell]
        for layer in range(2, config.layers + 1):
            # The hidden state of the layer below, quantized if the policy shares it.
            inputs = layers.seen(f"layer_{layer - 1}", state.hidden)
            state_before = State(states[f"hidden_{layer}"], states[f"cell_{layer}"])
            state = layers.step(f"layer_{layer}", inputs, state_before)
            next_states += [state.hidden, state.cell]
        logits = layers.dense("output", state.hidden)  # which has an input quantizer of its own
        return [log_softmax(logits), *next_states]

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
