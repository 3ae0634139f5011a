"""Features are standardized over a side of a conversation, and not over each utterance."""

import jax
import numpy as np
import pytest
import soundfile

from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.features import front_end
from gossamer.speech.training import loader, training_data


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


def test_rows_of_several_sides_are_refused():
    data = DataConfig(normalization="side", join_probability=0.5)
    with pytest.raises(ValueError, match="join-probability 0"):
        training_data.check_sides(SpeechConfig(data=data))
