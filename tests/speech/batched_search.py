"""An oracle for the recognizers, which search on the host: features, networks and search in JAX."""

import functools
import itertools

import jax
import numpy as np

from gossamer.speech.audio import pauses, waveform_batches
from gossamer.speech.decoding.beam import NBest, search_within
from gossamer.speech.decoding.greedy import greedy_decode
from gossamer.speech.features.front_end import batch_inputs
from gossamer.speech.runtime import trunk
from gossamer.speech.runtime.transcriber.label_limits import LabelLimits
from gossamer.speech.transcript import Transcript, join_pieces


def transcribe(recognizer, waveforms, *, beam=1, **options):
    """Returns the best transcript of each waveform."""
    return [x[0] for x in transcribe_nbest(recognizer, waveforms, beam=beam, nbest=1, **options)]


def transcribe_nbest(recognizer, waveforms, *, beam, nbest, max_seconds=12.0, language_models=None):
    """Returns the n-best list of each waveform, which is cut at its pauses."""
    rate, lists = recognizer.config.data.sample_rate, []
    for waveform in waveforms:
        cuts = pauses.cut(waveform, rate, max_seconds=max_seconds)
        pieces = [
            _read(recognizer, waveform[start:end], start / rate, beam, nbest, language_models)
            for start, end in itertools.pairwise(cuts)
        ]
        lists.append(join_pieces(pieces, nbest))
    return lists


@functools.partial(jax.jit, static_argnums=(0, 1, 2, 3))
def decode(model, data, beam, nbest, params, language_models, batch):
    """Decodes a batch in one compiled program."""
    apply = functools.partial(model.apply, params)
    encoded, paddings = apply(*batch_inputs(data, batch), method="encode")
    networks = {
        "predictor_step": functools.partial(apply, method="predict_step"),
        "joiner": functools.partial(apply, method="join"),
        "initial_state": model.initial_state(len(encoded)),
    }
    if beam == 1:
        return NBest(*(leaf[:, None] for leaf in greedy_decode(encoded, paddings, **networks)))
    fusion = None if language_models is None else language_models.fusion()
    options = {"beam": beam, "nbest": nbest, "fusion": fusion, "limit_untrained": True}
    return search_within(LabelLimits(), encoded, paddings, **networks, **options)


def _read(recognizer, waveform, offset, beam, nbest, language_models):
    config = recognizer.config
    if config.model.trunk is None:
        samples, paddings = waveform_batches.stack([waveform], config.data.sample_rate)
        batch = {"waveform": samples, "waveform_paddings": paddings}
    else:
        frames = trunk.find(config.model.trunk).encode(waveform)[None]
        batch = {"frames": frames, "frame_paddings": np.zeros(frames.shape[:2], np.float32)}
    static = recognizer.model, config.data, beam, nbest
    found = jax.device_get(decode(*static, recognizer.params, language_models, batch))
    transcripts = []
    for labels, paddings, frames, score in zip(*(leaf[0] for leaf in found), strict=True):
        if transcripts and not np.isfinite(score):
            break  # there are no more sequences
        length = int(np.sum(1 - paddings))
        times = offset + 0.02 * config.model.reduction * frames[:length]
        spelled = recognizer.vocabulary.spell(labels[:length], times)
        transcripts.append(Transcript(*spelled, float(score)))
    return transcripts
