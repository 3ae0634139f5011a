"""Rows of the speech models, losses, searches, regularizers and features."""

import jax
import numpy as np

import gossamer
from gossamer import speech
from gossamer.core.quantization import sawb_plus
from gossamer.speech import features

from ..arrays import draw
from .table import draw_weights, row

VOCABULARY, SIZE = 5, 4
RNNT = speech.Transducer(
    speech.TransducerConfig(
        encoder_layers=1, encoder_size=SIZE, embedding_size=2, predictor_size=SIZE, joiner_size=SIZE
    ),
    VOCABULARY,
)
DBLSTM = speech.AcousticModel(speech.AcousticModelConfig(layers=1, size=SIZE, bottleneck=2), 3)
LANGUAGE_MODEL = speech.LanguageModel(
    speech.LanguageModelConfig(size=SIZE, embedding_size=2), VOCABULARY
)
# Dropout is on, as in training, where the LSTMs run in the native kernel.
TRAINING = {"deterministic": False, "rngs": {"dropout": np.zeros(2, np.uint32)}}


def pad(lengths, size):
    return np.float32(np.arange(size) >= np.array(lengths)[:, None])


def frames(seed, length=6):
    """Two recordings, whose lengths depend on the device."""
    return draw(2, length, SIZE, seed=seed), pad([length, length - 1 - seed], length)


def transcripts(seed):
    labels = np.random.default_rng(seed).integers(1, VOCABULARY, (2, 3), np.int32)
    return labels, pad([3, 1 + seed], 3)


def rnnt_weights(seed):
    return draw_weights(RNNT, *frames(0), transcripts(0)[0], seed=seed)


def language_weights(seed):
    return draw_weights(LANGUAGE_MODEL, transcripts(0)[0], seed=seed)


def networks(model):
    state = model.initial_state(2)
    return {"predictor_step": model.predict_step, "joiner": model.join, "initial_state": state}


@row("speech.Transducer", "speech.joint_transducer_loss", of_paper=True)
def rnnt_loss(seed):
    def loss(weights, batch):
        recordings, (labels, label_paddings) = batch
        encoded, paddings = RNNT.apply(weights, *recordings, method="encode", **TRAINING)
        predicted = RNNT.apply(weights, labels, method="predict", **TRAINING)
        joiner = RNNT.bind(weights).join
        return speech.joint_transducer_loss(
            joiner, encoded, predicted, paddings, labels, label_paddings
        )

    return loss, rnnt_weights(seed), (frames(seed), transcripts(seed))


def loss_of_given_networks(seed, **options):
    def loss(outputs, targets):
        weights, encoded, predicted = outputs
        return speech.joint_transducer_loss(
            lambda frame, prefix: (frame * prefix) @ weights,
            encoded,
            predicted,
            *targets,
            **options,
        )

    num_logits = VOCABULARY + len(options.get("durations", ()))
    outputs = draw(SIZE, num_logits, seed=seed), frames(seed)[0], draw(2, 4, SIZE, seed=seed)
    return loss, outputs, (frames(seed)[1], *transcripts(seed))


@row("speech.joint_transducer_loss")
def loss_with_fastemit(seed):
    return loss_of_given_networks(seed, fastemit_lambda=0.1, frames_per_tile=2)


@row("speech.joint_transducer_loss")
def loss_with_durations(seed):
    return loss_of_given_networks(seed, durations=(0, 1, 2))


@row("speech.banded_transducer_loss", "speech.ctc_centers")
def banded_loss(seed):
    def loss(outputs, targets):
        weights, encoded, predicted = outputs
        return speech.banded_transducer_loss(
            lambda frame, prefix: (frame * prefix) @ weights,
            encoded,
            predicted,
            *targets,
            centers=speech.ctc_centers(encoded @ weights, *targets),
            width=3,
        )

    outputs = draw(SIZE, VOCABULARY, seed=seed), frames(seed)[0], draw(2, 4, SIZE, seed=seed)
    return loss, outputs, (frames(seed)[1], *transcripts(seed))


@row("speech.ctc_loss")
def ctc_loss(seed):
    def loss(logits, targets):
        return speech.ctc_loss(logits, *targets)

    return loss, draw(2, 6, VOCABULARY, seed=seed), (frames(seed)[1], *transcripts(seed))


@row("speech.AcousticModel", of_paper=True)
def dblstm(seed):
    weights = draw_weights(DBLSTM, *frames(0), seed=seed)
    return lambda weights, batch: DBLSTM.apply(weights, *batch, **TRAINING), weights, frames(seed)


@row("speech.AcousticModel", "quantize", of_paper=True)
def quantized_dblstm(seed):
    weights = draw_weights(DBLSTM, *frames(0), seed=seed)
    policy = gossamer.Policy(weights=((".*(kernel|recurrent)", sawb_plus(4)),))
    quantized = gossamer.quantize(DBLSTM, policy, release="0.8.0")
    return lambda weights, batch: quantized.apply(weights, *batch), weights, frames(seed)


@row("speech.LanguageModel", of_paper=True)
def language_model(seed):
    return LANGUAGE_MODEL.apply, language_weights(seed), transcripts(seed)[0]


@row("speech.greedy_decode", of_paper=True, gradients=False)
def greedy_search(seed):
    def search(weights, encoded):
        return speech.greedy_decode(*encoded, **networks(RNNT.bind(weights)))

    return search, rnnt_weights(seed), frames(seed)


@row("speech.beam_search", "speech.density_ratio", of_paper=True, gradients=False)
def beam_search_with_density_ratio(seed):
    def search(weights, encoded):
        external, source = map(LANGUAGE_MODEL.bind, weights[1:])
        fusion = speech.density_ratio(external, source, external_weight=0.5, source_weight=0.3)
        return speech.beam_search(
            *encoded, **networks(RNNT.bind(weights[0])), beam=2, fusion=fusion
        )

    weights = rnnt_weights(seed), language_weights(seed), language_weights(seed + 9)
    return search, weights, frames(seed)


@row("speech.beam_search", "speech.shallow_fusion", gradients=False)
def beam_search_with_shallow_fusion(seed):
    def search(weights, others):
        fusion = speech.shallow_fusion(LANGUAGE_MODEL.bind(weights), weight=0.5)
        return speech.beam_search(
            *others[1], **networks(RNNT.bind(others[0])), beam=2, fusion=fusion
        )

    return search, language_weights(seed), (rnnt_weights(seed), frames(seed))


def randomized(function, seed, inputs, **options):
    """A row of a regularizer, whose first argument is the seed of its key."""

    def regularize(seed, inputs):
        return function(jax.random.key(seed), *inputs, **options)

    return regularize, np.int32(seed), inputs


@row("speech.bernoulli_switchout", of_paper=True, gradients=False)
def switchout(seed):
    options = {"vocabulary_size": VOCABULARY, "temperature": 10.0}
    return randomized(speech.bernoulli_switchout, seed, transcripts(seed), **options)


@row("speech.top_k_sampling", of_paper=True, gradients=False)
def scheduled_sampling(seed):
    def sample(key, weights, *targets):
        model = LANGUAGE_MODEL.bind(weights)
        options = {"language_model_step": model.step, "initial_state": model.initial_state(2)}
        return speech.top_k_sampling(key, *targets, **options, rate=0.5)

    return randomized(sample, seed, (language_weights(seed), *transcripts(seed)))


@row("speech.nbest_smooth", of_paper=True, gradients=False)
def nbest_smoothing(seed):
    alternatives = [np.stack(x, 1) for x in zip(transcripts(seed + 3), transcripts(0), strict=True)]
    inputs = *transcripts(seed), *alternatives
    return randomized(speech.nbest_smooth, seed, inputs, probability=0.7)


@row("speech.drop_and_insert", of_paper=True)
def drop_and_insert(seed):
    return randomized(speech.drop_and_insert, seed, frames(seed, 20), drop_run=2)


@row("speech.features.length_perturb")
def length_perturbation(seed):
    return randomized(features.length_perturb, seed, frames(seed, 20), drop_run=2)


@row("speech.spec_augment")
def spec_augment(seed):
    return randomized(speech.spec_augment, seed, frames(seed, 20), max_frequency_width=2)


@row("speech.features.sequence_noise")
def sequence_noise(seed):
    return randomized(features.sequence_noise, seed, frames(seed))


@row("speech.log_mel", "speech.normalize", "speech.assemble")
def features_step_by_step(seed):
    def compute(waveform, paddings):
        energies, paddings = speech.log_mel(waveform, waveform_paddings=paddings, num_filters=8)
        return speech.assemble(speech.normalize(energies, paddings), paddings)

    return compute, draw(2, 800, seed=seed), pad([800, 700 - 80 * seed], 800)


@row("speech.Features")
def stated_features(seed):
    def compute(waveform, paddings):
        stated = speech.Features(num_filters=8, deltas=False, stack=3)
        return stated.extract({"waveform": waveform, "waveform_paddings": paddings})

    return compute, draw(2, 800, seed=seed), pad([800, 700 - 80 * seed], 800)


@row("speech.features.extract")
def features_at_once(seed):
    def compute(waveform, paddings):
        options = {"num_filters": 8, "normalization": "running"}
        return features.extract(waveform, waveform_paddings=paddings, **options)

    return compute, draw(2, 800, seed=seed), pad([800, 700 - 80 * seed], 800)
