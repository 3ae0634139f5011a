"""The layers of `speech.networks` in NumPy.

They start at once, since nothing is compiled.

A weight is a float array or `Coded`, and a `Site` is the quantizer of a site. A `Value` is a float
activation or `Codes`, whose field `whole` holds the integers. `.numbers` dequantizes either kind.
`_round` quantizes an activation.
"""

import json
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ...core.quantization.files import packed_file
from ...core.quantization.files.packed_file import Coded
from ...core.quantization.files.policy_names import QUANTIZERS
from . import older_policies, step_order
from .numpy_matmul import Codes, Site, State, Value, Weight

# The kinds of activation quantizers whose scales do not depend on the activations.
_STATIC_KINDS = "fixed", "clipped", "asymmetric", "lsq"
LEAST_SCALE = 2.0**-60  # see `core.quantization.quantizer.positive`


class ArrayNetwork(NamedTuple):
    """A network of functions of arrays, see `transcriber.networks.Runnable`."""

    inputs: Mapping[str, Sequence[int | str]]  # shape of each; dynamic dimensions are named
    outputs: Mapping[str, Sequence[int | str]]
    run: Callable[..., Sequence[np.ndarray]]

    def __call__(self, **inputs: np.ndarray) -> Sequence[np.ndarray]:
        """Runs the network."""
        return self.run(**inputs)


def read_layers(
    path: str | os.PathLike,
    kind: str,
    header: Mapping[str, str],
    policy_name: str | None,
    variables: Mapping[str, np.ndarray | Coded],
) -> "Layers":
    """Returns the layers of a packed model, with the quantizers that its header describes.

    Args:
        path: the file, for error messages.
        kind: what it holds, for error messages.
        header: its header.
        policy_name: the name of its policy, which is all that older files have.
        variables: its variables, see `packed_file.decode`.

    Raises:
        ValueError: if an activation has a quantizer that runs only in JAX.
    """
    with packed_file.refuse_damage(path, kind):  # reports any error as a damaged file
        if QUANTIZERS in header:  # the entry that describes each quantizer, since release 0.12.0
            description = json.loads(header[QUANTIZERS])
        else:
            description = older_policies.describe(policy_name, variables)
        activations = description["activations"]
        sites_needing_jax = [
            site for site, fields in activations.items() if not _is_static(site, fields)
        ]
        layers = Layers(variables, activations, shares_codes=description["shares_codes"])
    if sites_needing_jax:
        fields = activations[sites_needing_jax[0]]
        raise ValueError(
            f"{os.fspath(path)}: the activation {sites_needing_jax[0]!r:.80} has the quantizer "
            f"{fields.get('class', fields['kind'])!r:.80}, which the NumPy runtime cannot run: it "
            "needs one stored scale for each activation. Python can run this model: pass the "
            "quantized module to `gossamer.speech.load` or `gossamer.load_pretrained`."
        )
    return layers


def _is_static(site: str, fields: Mapping[str, Any]) -> bool:
    """Tells whether a quantizer has one stored scale, or one for each direction of an LSTM.

    `fields` describes the quantizer of the activation `site`; its "blocks" says which values share
    a scale. Only such static quantizers run in NumPy.
    """
    granularities = ("tensor", "matrix") if site.endswith("/hidden") else ("tensor",)
    return fields["kind"] in _STATIC_KINDS and fields["blocks"]["kind"] in granularities


class Layers:
    """Layers by their names.

    Args:
        variables: of a network, see `core.quantization.files.packed_file.decode`.
        activations: the quantizer of each site that has one, as in a `policy_description`.
        shares_codes: whether an LSTM passes its quantized hidden states on to the next.
    """

    def __init__(
        self,
        variables: Mapping[str, np.ndarray | Coded],
        activations: Mapping[str, Mapping[str, Any]],
        *,
        shares_codes: bool,
    ):
        """Keeps the stored variables; weights and quantizers are built and cached on first use."""
        self._variables = variables
        self._activations = activations
        self._hands_on_codes = shares_codes
        # By name and index within a stack of matrices, such as an LSTM's directions.
        self._weights: dict[tuple[str, int | None], Weight] = {}
        self._sites: dict[str, Site | None] = {}

    def parameter(self, name: str) -> np.ndarray:
        """A parameter, float32."""
        stored = self._variables[f"params/{name}"]
        return stored.numbers if isinstance(stored, Coded) else stored

    def weight(self, name: str, index: int | None = None) -> Weight:
        """The weight matrix `name`; `index` selects one of a stack, such as an LSTM's direction."""
        if (name, index) not in self._weights:
            stored = self._variables[f"params/{name}"]
            if index is not None:
                stored = stored.matrix(index) if isinstance(stored, Coded) else stored[index]
            self._weights[name, index] = Weight(stored)
        return self._weights[name, index]

    def site(self, name: str) -> Site | None:
        """The activation quantizer at the path `name`, such as "encoder_1/input", or None."""
        if name not in self._sites:
            site = self._read_site(name)
            # With a single scale, scalars spare each call the broadcasting.
            self._sites[name] = site.of_row(0) if site and site.scale.size == 1 else site
        return self._sites[name]

    def _read_site(self, name: str) -> Site | None:
        """Builds the quantizer of the activation `name`, or returns None if that stays float.

        Every kind of quantizer becomes a scale, a lowest and a highest integer. A symmetric 4-bit
        one with the clipping threshold 3.5 has the scale 0.5, and the integers from -7 to 7.
        """
        if (fields := self._activations.get(name)) is None:
            return None

        def stored(clip: str) -> np.ndarray:
            # The added axis broadcasts a scalar, or one value per direction, over a row.
            return np.asarray(self._variables[f"clips/{name}/{clip}"])[..., None]

        if fields["kind"] == "asymmetric":
            num_steps = 2 ** fields["bits"] - 1
            # The range includes 0 and starts at an integer, so that 0 is represented exactly.
            low, high = np.minimum(stored("clip_low"), 0), np.maximum(stored("clip_high"), 0)
            scale = np.maximum((high - low) * (1 / num_steps), LEAST_SCALE)
            lowest_code = np.rint(low * (1 / scale))
            return Site(scale, lowest_code, lowest_code + num_steps)
        highest_code = 2 ** (fields["bits"] - 1) - 1
        if fields["kind"] == "lsq":  # learned step size quantization stores the scale itself
            scale = np.maximum(stored("step_size"), LEAST_SCALE)
            return Site(scale, -highest_code - 1, highest_code)
        # The other kinds are symmetric, with a constant or a stored clipping threshold.
        is_fixed = fields["kind"] == "fixed"
        clip = np.full(1, fields["clip"], np.float32) if is_fixed else stored("clip")
        return Site(np.maximum(clip * (1 / highest_code), LEAST_SCALE), -highest_code, highest_code)

    def dense(self, name: str, x: Value) -> np.ndarray:
        """``x W + b``, ``[rows, in] -> [rows, out]``."""
        quantized = self._round(f"{name}/input", x)
        return self.weight(f"{name}/kernel").multiply(quantized) + self.parameter(f"{name}/bias")

    def project(self, name: str, x: np.ndarray) -> np.ndarray:
        """``x W + b`` for wide layers; without a quantizer, packed weights get 8-bit inputs."""
        if self.site(f"{name}/input") is not None:
            return self.dense(name, x)
        return self.weight(f"{name}/kernel").project(x, self.parameter(f"{name}/bias"))

    def lstm(
        self,
        name: str,
        x: Value,
        state: State | None = None,
        *,
        rounds: bool = False,
        lengths: Sequence[int] | None = None,
    ) -> tuple[Value, State]:
        """Runs a unidirectional or bidirectional LSTM layer over one or several sequences.

        Args:
            name: of the layer.
            x: ``[time, in]``.
            state: before the first frame; zeros by default.
            rounds: whether to return the hidden states as `Codes`, if they are quantized.
            lengths: if `x` holds several sequences, one after the other. Each starts from `state`.

        Returns:
            The hidden states ``[time, directions * size]``, and the last state of the longest
            sequence.
        """
        bias = self.parameter(f"{name}/bias")  # [directions, 4 gates * size]
        num_directions, size = len(bias), bias.shape[1] // 4
        if state is None:
            state = State(*np.zeros((2, num_directions, size), np.float32))
        x = self._round(f"{name}/input", x)
        hidden_quantizer = self.site(f"{name}/hidden")
        quantizers = []  # of each direction's hidden state
        if hidden_quantizer is not None:
            quantizers = [hidden_quantizer.of_row(row) for row in range(num_directions)]

        num_frames = len(x.whole if isinstance(x, Codes) else x)
        order = step_order.find(lengths or [num_frames])
        outputs = np.empty((num_frames, num_directions, size), np.float32)
        final_states = []
        for direction in range(num_directions):
            # The frames in the order in which this direction reads them, sequences interleaved.
            reading_order = order.directions[direction]
            projected = self.weight(f"{name}/kernel", direction).multiply(_take(x, reading_order))
            projected += bias[direction]
            recurrent = self.weight(f"{name}/recurrent", direction)
            quantizer = quantizers[direction] if quantizers else None
            initial = State(*(part[direction : direction + 1] for part in state))
            hidden, final = _recur(recurrent, projected, quantizer, initial, order.stretches)
            outputs[reading_order, direction] = hidden  # back in the order of `x`
            final_states.append(final)
        last_state = State(
            np.concatenate([final.hidden for final in final_states]),
            np.concatenate([final.cell for final in final_states]),
        )

        shape = num_frames, num_directions * size
        # Quantized outputs need a quantizer, and a policy that shares them with the next layer.
        if rounds and hidden_quantizer is not None and self._hands_on_codes:
            scales = np.array([quantizer.scale for quantizer in quantizers])
            return Codes(hidden_quantizer.codes(outputs).reshape(shape), scales), last_state
        return outputs.reshape(shape), last_state

    def reader(self, name: str) -> Callable[[np.ndarray, State], State]:
        """Returns ``step(tokens, state)`` for an LSTM layer whose inputs are token embeddings.

        The step embeds ``[rows]`` tokens, advances the layer `name`, and returns its next state.

        The input projection ``x W + b`` is precomputed for the whole vocabulary.
        """
        kernel, bias = self.weight(f"{name}/kernel", 0), self.parameter(f"{name}/bias")
        stored = self._variables["params/embedding/embedding"]
        table: Value = self.parameter("embedding/embedding")
        # An embedding that is quantized with a single scale is not quantized a second time.
        is_quantized_per_tensor = isinstance(stored, Coded) and stored.scale.size == 1
        if not is_quantized_per_tensor:
            table = self._round(f"{name}/input", table)
        projected = kernel.multiply(table) + bias[0]
        return lambda tokens, state: self._step(name, projected[tokens], state)

    def step(self, name: str, x: Value, state: State) -> State:
        """One step of a unidirectional layer on ``[rows, in]``."""
        x = self._round(f"{name}/input", x)
        z = self.weight(f"{name}/kernel", 0).multiply(x) + self.parameter(f"{name}/bias")
        return self._step(name, z, state)

    def seen(self, name: str, hidden: np.ndarray) -> Value:
        """Returns an LSTM's hidden states as the next layer reads them.

        They are quantized here, unless the next layer has its own input quantizer.
        """
        # `_hands_on_codes` is the constructor's `shares_codes`.
        return self._round(f"{name}/hidden", hidden) if self._hands_on_codes else hidden

    def _step(self, name: str, z: np.ndarray, state: State) -> State:
        """One step of the unidirectional LSTM layer `name`; returns its next state.

        `z` ``[rows, 4 size]`` is the input's part of the gates, ``x W + b``.
        """
        hidden_quantizer = self.site(f"{name}/hidden")
        recurrent = self.weight(f"{name}/recurrent", 0)
        return recurrent.recur(z[None], hidden_quantizer, state)[1]  # a sequence of one frame

    def _round(self, name: str, x: Value) -> Value:
        """Applies the activation quantizer `name`, if there is one and `x` is still float."""
        if isinstance(x, Codes) or (site := self.site(name)) is None:
            return x
        return Codes(site.codes(x), site.scale.ravel())

    def look_ahead(
        self, name: str, x: np.ndarray, past: np.ndarray, padding: int
    ) -> tuple[np.ndarray, np.ndarray]:
        """Adds weighted future frames to each frame, as `speech.networks.layers.LookAhead` does.

        With one frame of look-ahead, output t is ``x[t] + w[0] * x[t] + w[1] * x[t + 1]``. So the
        last frame of a chunk has no output yet, and is buffered for the next call.

        Args:
            name: of the layer.
            x: ``[time, size]``, the next chunk of frames.
            past: ``[waiting, size]``, the frames that the previous call buffered.
            padding: zero frames to append, which stand for the future at the end of a recording.

        Returns:
            The output frames, and the new buffer.
        """
        weights = self.parameter(f"{name}/weights")
        num_future = len(weights) - 1
        x = np.concatenate([past, x])
        waiting = x[len(x) - num_future :]
        x = np.pad(x, ((0, padding), (0, 0)))
        num_ready = len(x) - num_future
        outputs = x[:num_ready].copy()
        for offset, weight in enumerate(weights):
            outputs += weight * x[offset : offset + num_ready]
        return outputs, waiting


def _take(x: Value, frames: np.ndarray | slice) -> Value:
    """Returns some frames, contiguous as BLAS needs them."""
    if isinstance(x, Codes):
        return Codes(x.whole[frames], x.scale)
    return np.ascontiguousarray(x[frames])


def _recur(
    recurrent: Weight,
    z: np.ndarray,
    site: Site | None,
    first: State,
    stretches: list[step_order.Stretch],
) -> tuple[np.ndarray, State]:
    """Runs one direction of an LSTM over sequences of different lengths, without padding.

    Sequences a and b of 3 and 2 frames come as a0 b0 a1 b1 a2, the longest first. They run as two
    steps with a batch of 2, and then one step with a batch of 1.

    Args:
        recurrent: the hidden-to-hidden weight.
        z: the input projections ``x W + b`` in that order, ``[frames, 4 size]``.
        site: the quantizer of the hidden state, if any.
        first: the initial state ``[1, size]`` of every sequence.
        stretches: for each run of steps with one batch size, its slice of `z` and that size.

    Returns:
        Hidden states ``[frames, size]`` in the same order, and the longest sequence's last state.
    """
    total_sequences = stretches[0].num_sequences
    state = State(*(np.repeat(part, total_sequences, axis=0) for part in first))
    outputs = []
    for frames, num_sequences in stretches:
        # The sequences that have ended are the last rows.
        state = State(state.hidden[:num_sequences], state.cell[:num_sequences])
        z_by_step = z[frames].reshape(-1, num_sequences, z.shape[1])
        hidden, state = recurrent.recur(z_by_step, site, state)
        outputs.append(hidden.reshape(-1, hidden.shape[2]))
    hidden = outputs[0] if len(outputs) == 1 else np.concatenate(outputs)
    return hidden, State(state.hidden[:1], state.cell[:1])


def join_pairs(frames: Value, lengths: Sequence[int] | None = None) -> Value:
    """Concatenates neighboring frames ``[time, size]`` in pairs; an odd length gets a zero frame.

    With `lengths`, the frames are those of several sequences, and each is paired separately.
    """
    if isinstance(frames, Codes):
        return Codes(_join_pairs(frames.whole, lengths), np.tile(frames.scale, 2))
    return _join_pairs(frames, lengths)


def _join_pairs(frames: np.ndarray, lengths: Sequence[int] | None) -> np.ndarray:
    """Halves the frame rate of concatenated sequences, by joining frames in pairs.

    Frames a0 a1 a2 b0 b1 with the `lengths` [3, 2] give the rows (a0 a1), (a2 0) and (b0 b1).
    """
    sizes = np.array(lengths or [len(frames)])
    ends_of_odd_sequences = sizes.cumsum()[sizes % 2 == 1]
    frames = np.insert(frames, ends_of_odd_sequences, values=0, axis=0)
    return frames.reshape(len(frames) // 2, -1)


def log_softmax(x: np.ndarray) -> np.ndarray:
    """Log-softmax along the last axis."""
    # The methods `max` and `sum` go through Python wrappers, which slow down a search step.
    x = x - np.maximum.reduce(x, axis=-1, keepdims=True)
    return x - np.log(np.add.reduce(np.exp(x), axis=-1, keepdims=True))
