"""Streaming recognition in JAX: `transcriber.Stream` over compiled networks.

It needs a unidirectional encoder and running normalization of the features.  The text is that of
the whole recording.  The encoder is compiled for the first part, the middle ones and the last.
"""

from functools import partial
from typing import Any

import jax
import numpy as np

from ..audio.waveform_batches import pad_rows
from ..config.packed_recognizer import check_whole
from ..features.filter_bank import HOP_SECONDS, REACH, frame_size
from ..networks.transducer import Transducer
from ..runtime import description
from ..runtime.array_layers import ArrayNetwork, log_softmax
from ..transcriber import transcriber
from ..transcriber.greedy import LOOKAHEAD
from .recognizer import Recognizer, check_alone


class Stream(transcriber.Stream):
    """Transcribes a live recording by greedy search.

    Give `feed` the samples as they arrive, and call `finish` after the last.

    Args:
        recognizer: one with a unidirectional encoder and running normalization.
        part_seconds: audio per step; shorter steps lower latency and cost more compute.

    Raises:
        ValueError: if the recognizer cannot stream, or a step is shorter than an encoder frame.
    """

    def __init__(self, recognizer: Recognizer, *, part_seconds: float = 0.32):
        check(recognizer)
        manifest = description.describe(recognizer.config, recognizer.vocabulary)
        front_end = description.front_end(recognizer.config.data)
        adapted = transcriber.Transcriber.of(manifest, front_end, self._adapt(recognizer))
        super().__init__(adapted, transcriber.Search(), part_seconds)
        self._longest = self._part + self._waiting + self._group  # frames that the encoder is given
        rate = manifest["sample_rate"]
        ahead = REACH * HOP_SECONDS + frame_size(rate)[0] / rate
        self._seconds = self._longest * front_end.stack * HOP_SECONDS + ahead

    @property
    def seconds(self) -> float:
        """Worst-case latency from a sample to the text that depends on it, compute excluded."""
        return self._seconds

    def _adapt(self, recognizer: Recognizer) -> dict[str, ArrayNetwork]:
        """Wraps a JAX transducer as the encoder, predictor and joiner that the host search calls.

        All take and return NumPy arrays. The encoder carries its state from call to call itself, so
        the result serves one recording.
        """
        run, state = partial(_run, recognizer.model, recognizer.params), None
        config = recognizer.config.model

        def encode(frames: np.ndarray, padding: Any = 0) -> list[np.ndarray]:
            nonlocal state
            # Only the last chunk asks for look-ahead padding, or ends within a group of frames that
            # the encoder joins. It is padded to a fixed length, since every shape is compiled anew.
            is_last = bool(padding) or bool(len(frames) % config.reduction)
            inputs = pad_rows([frames], (1, self._longest + REACH if is_last else len(frames)))
            encoded, paddings, state = run("encode_part", *inputs, state, is_last=is_last)
            return [np.asarray(encoded)[np.asarray(paddings) == 0]]

        def predict(tokens: np.ndarray, hidden: np.ndarray, cell: np.ndarray) -> list[np.ndarray]:
            return [*map(np.array, jax.tree.leaves(run("predict_step", tokens, (hidden, cell))))]

        def join(encoded: np.ndarray, predicted: np.ndarray) -> list[np.ndarray]:
            # The search sends up to `LOOKAHEAD` rows; padding them keeps to one compiled shape.
            pairs = pad_rows([encoded, predicted], (2, LOOKAHEAD))[0]
            return [log_softmax(np.asarray(run("join", *pairs))[: len(encoded)])]

        states = {name: ["rows", config.predictor_size] for name in ("hidden", "cell")}
        return {
            "encoder": ArrayNetwork({}, {"encoded": ["time", config.joiner_size]}, encode),
            "predictor": ArrayNetwork(states, {"predicted": ["rows", config.joiner_size]}, predict),
            "joiner": ArrayNetwork({}, {}, join),
        }


def check(recognizer: Recognizer) -> None:
    """Refuses recognizers that need whole recordings."""
    config, data = recognizer.config.model, recognizer.config.data
    check_alone(recognizer)
    check_whole(recognizer.config)
    if config.bidirectional or data.normalization != "running":
        raise ValueError(
            "`recognizer` needs whole recordings: it must have been trained with "
            "`--model.no-bidirectional --data.normalization running`, as by "
            "`gossamer train transducer streaming`."
        )
    if set(config.reduce_after) - {0}:
        raise ValueError(
            "`recognizer` must join frames before its first layer only, to stream; got "
            f"reduce_after {config.reduce_after}."
        )


@partial(jax.jit, static_argnames=("model", "method", "is_last"))
def _run(model: Transducer, params: Any, method: str, *inputs: Any, **options: Any) -> Any:
    return model.apply(params, *inputs, method=method, **options)
