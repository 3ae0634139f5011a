"""Decoding and quantization of imported transducers.

`hub.mlperf` and `hub.icefall` load them:

    transducer = mlperf.load(tensors)
    print(transcribe(transducer, waveform))  # [samples] at 16 kHz, in [-1, 1]
    small = quantize_parts(transducer, waveform, policy)  # in 4 bits, say
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...core.quantization import Policy, Rule, quantize
from ...core.quantization.audit import site_of
from ...core.trees import named_leaves
from ..hub.transducer import Params as Params
from ..hub.transducer import Transducer as Transducer
from ..hub.transducer import dense as dense
from ..hub.transducer import find as find
from .greedy import greedy_decode_part

SHORTEST = 1600  # samples


def transcribe(transducer: Transducer, waveform: np.ndarray) -> str:
    """The text of a recording by greedy search.

    Args:
        transducer: as loaded, or quantized.
        waveform: ``[samples]`` at 16 kHz, in [-1, 1].

    Raises:
        ValueError: if it has several channels, or less than a tenth of a second.
    """
    _, _, labels = _search(transducer, waveform)
    return "".join(transducer.symbols[label] for label in labels).replace("▁", " ").strip()


def quantize_parts(transducer: Transducer, waveform: np.ndarray, policy: Policy) -> Transducer:
    """Quantizes the encoder, predictor and joiner.

    Args:
        transducer: as loaded.
        waveform: speech on which activations are calibrated, ``[samples]``, ten seconds or more.
        policy: rules for each "kernel" and for its input activations.
    """
    params = dict(transducer.params)
    features, encoded, decoded = _search(transducer, waveform)
    labels = jnp.asarray([[transducer.blank, *decoded]])
    predicted, _ = jax.jit(transducer.predict)(params["predictor"], labels)
    inputs = {
        "encoder": (features,),
        "predictor": (labels,),
        "joiner": (encoded[:, :, None], predicted[:, None]),
    }
    functions = []
    for name, function in zip(
        inputs, (transducer.encode, transducer.predict, transducer.join), strict=True
    ):
        of_part = _for_part(policy, params[name], transducer.params)
        network = quantize(function, of_part, release="0.7.0")
        clips = jax.jit(network.init)(params[name], *inputs[name])
        params[name] = network.deploy(params[name], clips, *inputs[name])
        functions.append(functools.partial(_apply, network.apply, clips))
    encode, predict, join = functions
    return transducer._replace(params=params, encode=encode, predict=predict, join=join)


def _for_part(policy: Policy, part: Params, whole: Params) -> Policy:
    """Without the rules for activations that are meant for other parts alone."""

    def reaches(rule: Rule, params: Params) -> bool:
        single_rule = Policy(activations=(rule,))
        return any(single_rule.activation(site_of(name)) for name, _ in named_leaves(params))

    rules = (
        rule
        for rule in policy.activations
        if reaches(rule, part) or not any(reaches(rule, other) for other in whole.values())
    )
    return Policy(policy.weights, tuple(rules))


def _apply(function: Callable[..., Any], clips: Any, params: Params, *inputs: Any) -> Any:
    return function(params, clips, *inputs)


def _search(transducer: Transducer, waveform: np.ndarray) -> tuple[jax.Array, jax.Array, list[int]]:
    """Decodes a waveform ``[samples]`` greedily.

    Returns the features and the encoder's output, each ``[1, frames, size]``, which calibrate
    quantizers, and the labels without blanks.
    """
    if np.ndim(waveform) != 1 or len(waveform) < SHORTEST:
        raise ValueError(
            f"`waveform` must be one channel of at least {SHORTEST} samples, got "
            f"{np.shape(waveform)}."
        )
    features = transducer.extract(transducer.params["features"], waveform)
    features = jnp.asarray(features)[None]
    # `_decode` is compiled: functions and limits are its static arguments, apart from the weights.
    functions = transducer.encode, transducer.predict, transducer.join
    limits = transducer.blank, transducer.max_symbols
    encoded, labels = _decode(functions, limits, transducer.params, features)
    return features, encoded, [int(label) for label in labels[0] if label != transducer.blank]


@functools.partial(jax.jit, static_argnums=(0, 1))
def _decode(
    functions: tuple[Callable[..., Any], ...],
    limits: tuple[int, int],
    params: dict[str, Params],
    features: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    """Encodes features ``[batch, frames, size]`` and searches greedily, as one compiled program.

    `functions` are the transducer's encode, predict and join; `limits` are its blank's index and
    the most labels per frame. Returns the encoder's output and the padded labels of each row.
    """
    (encode, predict, join), (blank, max_symbols) = functions, limits

    def step(labels: jax.Array, *state: Any) -> tuple[jax.Array, Any]:
        predicted, after = predict(params["predictor"], labels[:, None], *state)
        return predicted[:, 0], after

    encoded = encode(params["encoder"], features)
    # No frame is padded, and the predictor starts by reading a blank.
    hypotheses, _ = greedy_decode_part(
        encoded,
        jnp.zeros(encoded.shape[:2]),
        step(jnp.full(len(encoded), blank)),
        predictor_step=step,
        joiner=lambda *vectors: join(params["joiner"], *vectors),
        blank_id=blank,
        max_symbols_per_frame=max_symbols,
    )
    return encoded, hypotheses.labels
