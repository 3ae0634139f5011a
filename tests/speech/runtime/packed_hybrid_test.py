"""A packed hybrid in NumPy computes what the one in JAX does."""

import jax
import numpy as np
import pytest

from gossamer.core.jax_tools import trees
from gossamer.core.quantization import deploy_variables
from gossamer.speech import audio
from gossamer.speech.config.hybrid import AcousticModelConfig
from gossamer.speech.config.hybrid_folder import PACKED, PRETRAINED
from gossamer.speech.config.run import DataConfig
from gossamer.speech.corpora import corpus
from gossamer.speech.decoding import hybrid
from gossamer.speech.graphs import pronunciations
from gossamer.speech.graphs.hmm import tying
from gossamer.speech.hub import whisper_constants
from gossamer.speech.networks import acoustic
from gossamer.speech.networks.calibration import draw_variables
from gossamer.speech.runtime import packed_hybrid


@pytest.mark.release
@pytest.mark.parametrize(
    "config",
    [
        AcousticModelConfig(layers=2, size=8, bottleneck=4),
        AcousticModelConfig(layers=2, size=8, bottleneck=4, frames_per_step=2),
        AcousticModelConfig(encoder="whisper-tiny"),
    ],
)
def test_likelihoods_are_those_of_jax(noise, tmp_path, monkeypatch, config):
    monkeypatch.setitem(whisper_constants.SIZES, "whisper-tiny", (2, 128))
    states = tying.monophones(["a", "b"])
    priors = np.log(np.arange(1, states.num_pdfs + 1, dtype=np.float32) / 10)
    made = hybrid.Hybrid(config, DataConfig(), states, priors, None)
    variables = trees.initialize(made.model, jax.random.key(0), *acoustic.shapes(config))
    hybrid.save(tmp_path / "packed", made._replace(params=variables))
    made, found = hybrid.load(tmp_path / "packed"), packed_hybrid.read(tmp_path / "packed")
    assert found.tying == made.tying
    (tmp_path / "usual").touch()
    assert (tmp_path / "packed").stat().st_mode == (tmp_path / "usual").stat().st_mode
    waveforms = [noise(1.0), noise(0.0), noise(0.3, seed=1)]
    expected = made.log_likelihoods(waveforms)
    for ours, theirs in zip(found.log_likelihoods(waveforms), expected, strict=True):
        assert ours.shape == theirs.shape
        np.testing.assert_allclose(ours, theirs, atol=1e-4)  # of features to five digits


@pytest.mark.release
@pytest.mark.parametrize("policy", ["int4_bac", "int4_bac_float_first"])
def test_fixed_clips_are_known_without_being_stored(noise, tmp_path, policy):
    config, states = AcousticModelConfig(2, 8, bottleneck=4), tying.monophones(["a", "b"])
    made = hybrid.Hybrid(config, DataConfig(), states, np.zeros(states.num_pdfs, "f"), None, policy)
    variables = draw_variables(made.model, jax.random.key(0), *acoustic.shapes(config))
    deployed = deploy_variables(made.model.policy, variables)
    hybrid.save(tmp_path / "packed", made._replace(params=deployed))
    ours, theirs = (
        read(tmp_path / "packed").log_likelihoods([noise(0.3)])[0]
        for read in (packed_hybrid.read, hybrid.load)
    )
    assert np.ptp(theirs, axis=0).min() > 0.01
    np.testing.assert_allclose(ours, theirs, atol=1e-4)  # as above


@pytest.mark.slow
def test_a_long_recording_is_read_in_parts(monkeypatch):
    model = packed_hybrid.read(PRETRAINED / PACKED)
    rows = [row for row in corpus.prompt_rows() if len(row.text.split()) > 9][:3]
    waveform = np.concatenate([audio.read(row.path, model.data.sample_rate) for row in rows])
    words = " ".join(row.text for row in rows).split()
    spoken = pronunciations.of_run(PRETRAINED, None, words)
    whole = packed_hybrid.align(model, [waveform], words, spoken)
    monkeypatch.setattr(packed_hybrid, "PART_SECONDS", 2.5)
    blocks = np.array_split(waveform, 20)
    assert len(list(model.read_parts(blocks))) > 2
    parts = packed_hybrid.align(model, blocks, words, spoken)
    starts = [np.array([word.start for word in words]) for _, words in (whole, parts)]
    assert np.mean(np.abs(starts[0] - starts[1]) < 0.05) > 0.9
    assert sum(map(len, model.read_parts(blocks))) == len(model.log_likelihoods([waveform])[0])
