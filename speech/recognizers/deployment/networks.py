"""The networks of a recognizer as ONNX models: encoder, predictor, joiner, language models.

    encoder         frames [time, features], state -> encoded [time', joiner], state
    predictor       tokens [rows], hidden, cell [rows, size] -> predicted [rows, joiner], state
    joiner          encoded, predicted [rows, joiner] -> log_probs [rows, vocabulary]
    language model  tokens [rows], hidden_k, cell_k [rows, size] -> log_probs, state

Only a unidirectional encoder has state: hidden_k, cell_k and, with look-ahead, waiting_k of each
layer, and `padding`, the zero frames appended in each layer (the look-ahead for a recording's last
chunk, else 0).  Only the last chunk may end within a time-reduction group, and the first must be
longer than the total look-ahead.
"""

from typing import Any

import numpy as np

from ....core.guards import extras
from ...networks.language_model import LanguageModel
from ...networks.transducer import Transducer
from .arithmetic import Arithmetic, Codes, Value
from .graph import Graph
from .layers import Network, State

with extras.needed("export"):
    import onnx


def encoder(model: Transducer, variables: dict[str, Any], kind: Arithmetic) -> onnx.ModelProto:
    """Builds the ONNX model of a transducer's encoder, with its projection for the joiner.

    It maps `frames` ``[time, features]`` to `encoded` ``[reduced time, joiner_size]``. To stream, a
    unidirectional encoder also takes each layer's LSTM state and look-ahead buffer, and returns
    them as `next_...`. `variables` are the deployed weights and clips, and `kind` is the arithmetic
    of quantized products.
    """
    config, graph = model.config, Graph("encoder")
    network = Network(graph, kind, model.policy, variables)
    size = config.encoder_size
    features = variables["params"]["encoder_1"]["kernel"].shape[-2]
    # The first layer then reads pairs of frames, so a frame has half of its inputs.
    if 0 in config.reduce_after:
        features //= 2
    hidden: Value = graph.input("frames", ["time", features])
    padding = graph.input("padding", [1], np.int64) if config.lookahead else ""
    if 0 in config.reduce_after:
        hidden = _join_pairs(graph, hidden, features)
    for layer in range(1, config.encoder_layers + 1):
        state = None
        if not config.bidirectional:
            state = _state(graph, f"_{layer}", 1, size)
        hidden, states = network.lstm(
            f"encoder_{layer}",
            hidden,
            bidirectional=config.bidirectional,
            # Codes pass only from one LSTM straight to the next.
            returns_codes=layer < config.encoder_layers and not config.lookahead,
            state=state,
        )
        if state is not None:
            _state_outputs(graph, f"_{layer}", states[0], 1, size)
        if config.lookahead:
            assert isinstance(hidden, str)
            past = graph.input(f"waiting_{layer}", ["waiting", size])
            hidden, waiting = network.look_ahead(f"lookahead_{layer}", hidden, past, padding)
            graph.output(f"next_waiting_{layer}", waiting, ["next_waiting", size])
        if layer in config.reduce_after:
            directions = 2 if config.bidirectional else 1
            hidden = _join_pairs(graph, hidden, directions * size)
    encoded = network.dense("encoder_projection", hidden)
    graph.output("encoded", encoded, ["encoded_time", config.joiner_size])
    return graph.to_model()


def predictor(model: Transducer, variables: dict[str, Any], kind: Arithmetic) -> onnx.ModelProto:
    """One step of the predictor with its projection; see `encoder`."""
    config, graph = model.config, Graph("predictor")
    network = Network(graph, kind, model.policy, variables)
    tokens = graph.input("tokens", ["rows"], np.int64)
    state = _state(graph, "", "rows", config.predictor_size)
    hidden, state = network.read_tokens("predictor", tokens, state)
    predicted = network.dense("predictor_projection", hidden)
    graph.output("predicted", predicted, ["rows", config.joiner_size])
    _state_outputs(graph, "", state, "rows", config.predictor_size)
    return graph.to_model()


def joiner(model: Transducer, variables: dict[str, Any], kind: Arithmetic) -> onnx.ModelProto:
    """Builds the ONNX model of a transducer's joiner, with products in the arithmetic `kind`.

    It maps `encoded` and `predicted`, both ``[rows, joiner_size]``, to the `log_probs`
    ``[rows, vocabulary]`` of the next symbol.
    """
    config, graph = model.config, Graph("joiner")
    network = Network(graph, kind, model.policy, variables)
    encoded = graph.input("encoded", ["rows", config.joiner_size])
    predicted = graph.input("predicted", ["rows", config.joiner_size])
    merge = "Mul" if config.joiner == "multiplicative" else "Add"
    joint = graph.add("Tanh", graph.add(merge, encoded, predicted))
    log_probs = graph.add("LogSoftmax", network.dense("output", joint), axis=-1)
    graph.output("log_probs", log_probs, ["rows", model.vocabulary_size])
    return graph.to_model()


def language_model(
    model: LanguageModel, variables: dict[str, Any], kind: Arithmetic
) -> onnx.ModelProto:
    """Builds the ONNX model of one step of an LSTM language model.

    It maps `tokens` ``[rows]`` and each layer's `hidden_k` and `cell_k` ``[rows, size]`` to the
    `log_probs` ``[rows, vocabulary]`` of the next label, and the next states. `kind` is the
    arithmetic of quantized products.
    """
    config, graph = model.config, Graph("language_model")
    network = Network(graph, kind, model.policy, variables)
    tokens = graph.input("tokens", ["rows"], np.int64)
    hidden: Value = ""
    states = []
    for layer in range(1, config.layers + 1):
        name, state = f"layer_{layer}", _state(graph, f"_{layer}", "rows", config.size)
        feeds_lstm = layer < config.layers
        if layer == 1:
            hidden, state = network.read_tokens(name, tokens, state, returns_codes=feeds_lstm)
        else:
            hidden, state = network.step(name, hidden, state, returns_codes=feeds_lstm)
        states.append(state)
    log_probs = graph.add("LogSoftmax", network.dense("output", hidden), axis=-1)
    graph.output("log_probs", log_probs, ["rows", model.vocabulary_size])
    for layer, state in enumerate(states, start=1):
        _state_outputs(graph, f"_{layer}", state, "rows", config.size)
    return graph.to_model()


def _state(graph: Graph, suffix: str, rows: int | str, size: int) -> State:
    return State(*(graph.input(f"{part}{suffix}", [rows, size]) for part in State._fields))


def _state_outputs(graph: Graph, suffix: str, state: State, rows: int | str, size: int) -> None:
    for part, value in state._asdict().items():
        graph.output(f"next_{part}{suffix}", value, [rows, size])


def _join_pairs(graph: Graph, frames: Value, size: int) -> Value:
    """Adds nodes that concatenate neighboring frames, ``[time, size] -> [time / 2, 2 size]``.

    An odd number of frames is filled up with one of zeros. Codes stay codes.
    """
    name, zero = (frames.name, frames.zero_point) if isinstance(frames, Codes) else (frames, 0)
    # Integer arithmetic keeps codes as uint8, in which the zero point stands for 0.
    is_bytes = isinstance(frames, Codes) and frames.zero_point > 0
    length = graph.add("Shape", name, start=0, end=1)
    odd = graph.add("Mod", length, graph.constant(np.array([2])))
    pads_before, no_feature_pad = graph.constant(np.array([0, 0])), graph.constant(np.array([0]))
    # ONNX lists the padding before each axis, and then the padding after each.
    pads = graph.add("Concat", pads_before, odd, no_feature_pad, axis=0)
    fill = graph.constant(zero, np.uint8 if is_bytes else np.float32)
    padded = graph.add("Pad", name, pads, fill)
    joined = graph.add("Reshape", padded, graph.constant(np.array([-1, 2 * size])))
    if not isinstance(frames, Codes):
        return joined
    # Scales of parts of a frame, such as an LSTM's directions, repeat for the second frame.
    scale = np.tile(frames.scale, 2) if frames.scale.ndim else frames.scale
    return frames._replace(name=joined, scale=scale)
