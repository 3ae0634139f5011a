"""The outputs of MLPerf's own program, at random weights (tools/mlperf_transducer.py)."""

import numpy as np
import pytest

from gossamer.core.quantization import CHANNEL, Policy, max_abs
from gossamer.speech.decoding import imported
from gossamer.speech.hub import mlperf


@pytest.fixture(scope="module")
def reference(read_reference):
    return read_reference("mlperf.npz")[0]


@pytest.fixture(scope="module")
def tensors(read_reference):
    return read_reference("mlperf.npz")[1]


@pytest.fixture(scope="module")
def transducer(tensors):
    return mlperf.load(tensors)


@pytest.mark.slow
def test_features(reference, transducer):
    found = mlperf.extract(transducer.params["features"], reference["waveform"])
    np.testing.assert_allclose(found, reference["features"], atol=2e-3)


@pytest.mark.slow
def test_channels_are_not_mixed_up(reference, transducer):
    for waveform in (reference["waveform"][:99], np.zeros((16000, 2))):
        with pytest.raises(ValueError, match="must be one channel of at least 1600 samples"):
            imported.transcribe(transducer, waveform)


@pytest.mark.slow
def test_logits(reference, transducer, find_logits):
    found = find_logits(transducer, reference["features"], reference["labels"])
    np.testing.assert_allclose(found, reference["logits"], rtol=1e-4, atol=1e-3)


@pytest.mark.slow
def test_transcript(reference, transducer):
    expected = "".join(mlperf.CHARACTERS[label] for label in reference["found"])
    assert 3 < len(expected) < 100
    assert imported.transcribe(transducer, reference["waveform"]) == expected.strip()


@pytest.mark.release
def test_few_bits(reference, transducer, find_logits):
    activations = ("upper/.*", max_abs(8, CHANNEL)), (".*", max_abs(8))  # one of the encoder alone
    policy = Policy(((".*/kernel", max_abs(8, CHANNEL)),), activations)
    small = imported.quantize_parts(transducer, reference["waveform"], policy)
    assert small.params["encoder"]["upper"]["layer_2"]["hidden"]["kernel"].codes.bits == 8
    found = find_logits(small, reference["features"], reference["labels"])
    assert np.std(found - reference["logits"]) < 0.05 * np.std(reference["logits"])
    assert imported.transcribe(small, reference["waveform"])


def test_other_checkpoints_are_refused(tensors):
    without = {name: x for name, x in tensors.items() if "weight_hh_l1" not in name}
    with pytest.raises(ValueError, match=r"must hold 'encoder\.pre_rnn\.lstm\.weight_hh_l1'"):
        mlperf.load(without)
