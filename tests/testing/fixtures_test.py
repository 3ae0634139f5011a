"""The suites of other people, each in a folder and a process of its own."""

import os
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from gossamer import speech, testing

PLUGIN = 'pytest_plugins = ["gossamer.testing.fixtures"]\n'


def run_suite(folder, source, **variables):
    (folder / "test_mine.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-q"]
    done = subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True
    )
    return done.stdout + done.stderr


@pytest.mark.release
@pytest.mark.checkout
@pytest.mark.parametrize("index", [0, 1])
def test_a_file_of_the_guide_passes(index, tmp_path):
    page = (Path(__file__).parents[2] / "docs/testing.md").read_text(encoding="utf-8")
    sources = re.findall(r"^```python\n(.*?)^```", page, re.M | re.S)
    assert len(sources) == 2
    assert "1 passed" in run_suite(tmp_path, sources[index])


@pytest.mark.release
def test_a_suite_that_does_not_ask_is_left_alone(tmp_path):
    source = "import sys\ndef test(): assert 'gossamer' not in sys.modules"
    assert "1 passed" in run_suite(tmp_path, source)


@pytest.mark.release
@pytest.mark.parametrize(("chosen", "expected"), [(2, 8), (12, 12)])
def test_a_suite_gets_eight_devices_or_keeps_more(chosen, expected, tmp_path):
    source = f"import jax\ndef test(simulated_mesh): assert jax.device_count('cpu') == {expected}"
    flags = f"--xla_force_host_platform_device_count={chosen}"
    assert "1 passed" in run_suite(tmp_path, PLUGIN + source, XLA_FLAGS=flags)


def test_asking_too_late_names_the_remedy():
    testing.simulate_devices(len(jax.devices("cpu")))
    with pytest.raises(ValueError, match="JAX_NUM_CPU_DEVICES=99"):
        testing.simulate_devices(99)


@pytest.mark.slow
def test_the_stored_batch_is_what_the_loader_makes_of_the_prompts(speech_batch, tiny_transducer):
    """To store it anew, pass `made` to `np.savez_compressed` as keywords."""
    folder = Path(speech.__file__).with_name("prompts") / "digits"
    examples = [
        {"speech": speech.audio.read(folder / f"{digit}.flac", 8000), "text": digit}
        for digit in "12345678"
    ]
    corpus = speech.open_data({"train": examples}, source_rate=8000)
    made = next(speech.batches(corpus, batch_size=8, num_buckets=1, shuffle=False))
    assert speech_batch.keys() == made.keys()
    for name, array in made.items():
        np.testing.assert_array_equal(speech_batch[name], array, strict=True)
    assert tiny_transducer[0].vocabulary_size == len(corpus.vocabulary)


@pytest.mark.release
def test_the_tiny_transducer_reads_the_spoken_digits(speech_batch, tiny_transducer):
    model, variables = tiny_transducer

    @jax.jit
    def losses(batch):
        net, paddings = model.bind(variables), batch["waveform_paddings"]
        inputs = speech.features.extract(batch["waveform"], waveform_paddings=paddings)
        encoded, paddings = net.encode(*inputs)
        targets = batch["labels"], batch["label_paddings"]
        predicted = net.predict(batch["labels"])
        return speech.joint_transducer_loss(net.join, encoded, predicted, paddings, *targets)

    words = ["one", "two", "three", "four", "five", "six", "seven", "eight"]
    assert (1 - speech_batch["label_paddings"]).sum(axis=1).tolist() == [*map(len, words)]
    assert speech_batch["waveform_paddings"].any()
    found = np.asarray(losses(speech_batch))
    assert len({*found[np.isfinite(found)]}) == len(words)
