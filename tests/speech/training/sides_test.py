"""Features are standardized over a side of a conversation, and not over each utterance."""

import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
import soundfile

from gossamer.speech import audio
from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.features import front_end
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.pipeline.pipeline import Pipeline, Source
from gossamer.speech.recognizers.deployment.export import export
from gossamer.speech.runtime import description
from gossamer.speech.runtime.transcriber.numpy_front_end import FeatureStream
from gossamer.speech.runtime.transcriber.transcriber import Transcriber
from gossamer.speech.training import loader, training_data
from gossamer.speech.transcript import Transcript

from ..audio.files.media import ffmpeg, needs_ffmpeg


@pytest.mark.slow
def test_each_channel_has_mean_0_and_variance_1(tmp_path):
    # Both channels are louder in their second second, and the right one throughout.
    loudness = np.repeat([[0.002, 0.05], [0.02, 0.2]], 8000, axis=0)
    soundfile.write(tmp_path / "a.wav", np.random.default_rng(0).normal(0, loudness), 8000)
    rows = [f"a.wav,{side},{start},{start + 1},train,hi\n" for side in (0, 1) for start in (0, 1)]
    (tmp_path / "list.csv").write_text("audio,channel,start,end,split,text\n" + "".join(rows))
    data = DataConfig(corpus=str(tmp_path / "list.csv"), normalization="side")
    for _ in range(2):  # the second time from the stored moments
        corpus = training_data.load_corpus(SpeechConfig(data=data))
        options = {"sample_rate": 8000, "buckets": [(1.5, 4)]}
        ((_, batch),) = loader.evaluation_batches(corpus.train, corpus.vocabulary, **options)
        inputs, paddings = jax.jit(front_end.batch_inputs, static_argnums=0)(data, batch)
        # [sides, utterances, frames, filters], without the deltas
        energies = np.asarray(inputs)[paddings == 0].reshape(2, 2, -1, 120)[..., :40]
        # Energies of about 20 are known to 2e-6; the floor of the variance takes a little more.
        np.testing.assert_allclose(energies.mean(axis=(1, 2)), 0, atol=1e-4)
        np.testing.assert_allclose(energies.var(axis=(1, 2)), 1, atol=1e-2)
        assert energies[:, 0].mean() < -0.8 < 0.8 < energies[:, 1].mean()

    # Transcription gives the utterances of a channel the features that training gave them.
    host, utterances = description.front_end(data), [x.waveform for x in corpus.train[:2]]
    for row, waveform in enumerate(utterances):
        features = FeatureStream(host, host.measure(utterances)).feed(waveform, is_last=True)
        # As above; differences are scaled up.
        np.testing.assert_allclose(features, inputs[row][paddings[row] == 0], atol=1e-3)


@pytest.mark.slow
def test_each_channel_of_a_file_is_a_side_and_a_stream_is_warned_of(prompt):
    pause, speech = np.zeros(32_000, np.float32), prompt("agent-pass")
    left = np.concatenate([speech, pause, 0.1 * speech])
    right = np.resize(np.concatenate([pause, prompt("auth-thankyou"), pause]), len(left))
    host, pieces = description.front_end(DataConfig(normalization="side")), []

    def transcribe(batch, _nbest):
        pieces.extend(batch)
        return [Result([Transcript("", [], 0.0)], [])] * len(batch)

    pipeline = Pipeline(Engine(8000, 12.0, transcribe, measure_side=host.measure))
    source = Source(Path("call"), "call", lambda: [iter([np.stack([left, right], axis=1)])])
    (recording,) = pipeline.read_all([source], None)
    for results, num_utterances in zip(recording.channels, (2, 1), strict=True):
        pieces.clear()
        list(results)
        assert len(pieces) == num_utterances
        energies = np.concatenate([FeatureStream(host).log_mel(x.waveform) for x in pieces])
        expected = energies.mean(0, np.float64), energies.var(0, np.float64)
        for piece in pieces:
            np.testing.assert_allclose(piece.moments, expected, rtol=1e-6)
    with pytest.warns(UserWarning, match="normalized alone"):
        list(pipeline.follow([speech]))


def test_rows_of_several_sides_are_refused():
    data = DataConfig(normalization="side", join_probability=0.5)
    with pytest.raises(ValueError, match="join-probability 0"):
        training_data.check_sides(SpeechConfig(data=data))


@pytest.mark.release
@needs_ffmpeg
def test_an_export_takes_a_side_from_two_equal_tracks_without_jax(make_recognizer, noise, tmp_path):
    made = make_recognizer(normalization="side")
    export(made, tmp_path / "exported")
    # It is longer than one piece, and its pieces differ in loudness.
    waveform = np.concatenate([noise(8.0), np.zeros(4000), 0.05 * noise(8.0, seed=1)])
    soundfile.write(tmp_path / "a.wav", waveform, 8000)
    ffmpeg(tmp_path, "-i a.wav -map 0 -map 0 -c:a flac a.mkv")
    code = (
        "import runpy, sys; sys.modules['jax'] = None; runpy.run_path('exported', None, '__main__')"
    )
    command = [sys.executable, "-c", code, "a.mkv", "--no-vad", "--beam", "1"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)

    waveform = audio.read(tmp_path / "a.wav", 8000)
    transcriber = Transcriber(tmp_path / "exported")
    (by_side,) = transcriber.transcribe(waveform)
    del transcriber.manifest["normalization"]  # as in the exports of release 0.11.0
    (by_piece,) = transcriber.transcribe(waveform)
    assert done.stdout.split() == by_side.text.split() != by_piece.text.split()
