"""What `transcriber` needs to know of a recognizer beside its networks.

The *manifest* is the dictionary of a transducer's settings, as an ONNX export stores it. The *front
end* is its feature extractor.
"""

from typing import Any

import numpy as np

from ..config.run import DataConfig, SpeechConfig
from ..features import filter_bank
from ..features.definition import read_features, rounds_samples
from ..text import Vocabulary
from .transcriber.numpy_front_end import FrontEnd


def describe(config: SpeechConfig, vocabulary: Vocabulary) -> dict[str, Any]:
    """The manifest fields that decoding needs, without language models."""
    model = config.model
    return {
        "sample_rate": config.data.sample_rate,
        "language": config.data.text_language,
        "normalization": config.data.normalization,
        "frame_seconds": read_features(config.data).frame_seconds * model.reduction,
        "longest_seconds": model.longest_seconds,
        "reduction": model.reduction,  # feature frames per encoder frame
        "bidirectional": model.bidirectional,
        "encoder_layers": model.encoder_layers,
        "lookahead": model.lookahead,
        "joiner_size": model.joiner_size,
        "vocabulary": vocabulary.to_json(),
        "weights": {},  # of the language models, by name
        "length_reward": 0.0,
    }


def front_end(data: DataConfig) -> FrontEnd:
    """The constants from which `transcriber` computes a recognizer's log-mel features."""
    window, hop = filter_bank.frame_size(data.sample_rate)
    # From a frame's samples to its spectrum, and from the power spectrum to mel energies.
    spectrum_matrix, mel_filters = filter_bank.build(
        data.sample_rate, window, num_filters=data.num_filters
    )
    delta_filter = filter_bank.DELTA_FILTER
    # Filters over time for the features themselves, their deltas and their second deltas, centered
    # and padded to one length: [3, 2 REACH + 1].
    time_filters = np.ones(1), delta_filter, np.convolve(delta_filter, delta_filter)
    centered = [np.pad(taps, filter_bank.REACH - len(taps) // 2) for taps in time_filters]
    # The scales give the deltas about the variance of the features themselves.
    time_taps = np.stack(centered) * np.array(filter_bank.DELTA_SCALES)[:, None]
    return FrontEnd(
        analysis=spectrum_matrix.astype(np.float32),
        filters=mel_filters.astype(np.float32),
        differences=(time_taps if data.deltas else np.ones((1, 1))).astype(np.float32),
        hop=hop,
        stack=data.stack,
        skip=read_features(data).stride,
        scale=filter_bank.FULL_SCALE,  # from [-1, 1] to the range of 16-bit samples
        rounds_samples=rounds_samples(data),
        energy_floor=float(filter_bank.ENERGY_FLOOR),
        variance_floor=filter_bank.VARIANCE_FLOOR,
        # A stream is normalized by the moments of its frames so far, starting from this prior.
        is_running=data.normalization == "running",
        prior_frames=filter_bank.PRIOR_FRAMES,
        prior_mean=filter_bank.PRIOR_MEAN,
        prior_variance=filter_bank.PRIOR_VARIANCE,
    )
