"""The outputs of icefall's own networks, at random weights (tools/icefall_transducer.py)."""

import jax
import numpy as np
import pytest

from gossamer.core.quantization import CHANNEL, Policy, max_abs
from gossamer.speech.decoding import imported
from gossamer.speech.hub import icefall

SYMBOLS = ["<blk>", "▁a", "b", "▁c", "d", "e", "▁f"]


@pytest.fixture(scope="module")
def reference(read_reference):
    return read_reference("icefall.npz")[0]


@pytest.fixture(scope="module")
def tensors(read_reference):
    return read_reference("icefall.npz")[1]


@pytest.fixture(scope="module")
def transducer(tensors):
    return icefall.load(tensors, SYMBOLS)


@pytest.mark.slow
def test_features(reference, transducer):
    found = transducer.extract(transducer.params["features"], reference["waveform"])
    np.testing.assert_allclose(found, reference["features"], atol=2e-3)


@pytest.mark.slow
def test_logits(reference, transducer, find_logits):
    found = find_logits(transducer, reference["features"], reference["labels"])
    np.testing.assert_allclose(found, reference["logits"], rtol=1e-4, atol=1e-3)


@pytest.mark.slow
def test_twelve_layers_run_in_the_order_of_their_numbers(reference, transducer, monkeypatch):
    encoder, visited = transducer.params["encoder"], []
    layers = {f"layer_{n}": encoder["layers"]["layer_0"] | {"number": n} for n in range(12)}
    monkeypatch.setattr(icefall, "_lstm", lambda layer, x: visited.append(layer["number"]) or x)
    as_jax_sorts_them = jax.tree.map(lambda x: x, encoder | {"layers": layers})
    icefall.encode(as_jax_sorts_them, reference["features"][None])
    assert visited == list(range(12))


@pytest.mark.slow
def test_transcript(reference, transducer):
    assert len(reference["found"]) > 3
    expected = "".join(SYMBOLS[label] for label in reference["found"]).replace("▁", " ").strip()
    assert imported.transcribe(transducer, reference["waveform"]) == expected


@pytest.mark.release
def test_few_bits(reference, transducer, find_logits):
    policy = Policy(((".*/kernel", max_abs(8, CHANNEL)),), ((".*", max_abs(8)),))
    small = imported.quantize_parts(transducer, reference["waveform"], policy)
    layer = small.params["encoder"]["layers"]["layer_1"]
    assert layer["hidden"]["kernel"].codes.bits == layer["project"]["kernel"].codes.bits == 8
    found = find_logits(small, reference["features"], reference["labels"])
    assert np.std(found - reference["logits"]) < 0.05 * np.std(reference["logits"])


@pytest.mark.slow
def test_scales_may_be_part_of_the_weights(reference, tensors, find_logits):
    """As icefall writes them for export."""
    merged = {
        name: x * np.exp(tensors.get(f"{name}_scale", np.float32(0)))
        for name, x in tensors.items()
        if not name.endswith("_scale")
    }
    found = find_logits(icefall.load(merged, SYMBOLS), reference["features"], reference["labels"])
    np.testing.assert_allclose(found, reference["logits"], rtol=1e-4, atol=1e-3)


@pytest.mark.slow
def test_what_does_not_belong_together_is_refused(tensors):
    with pytest.raises(ValueError, match="`symbols` must be those of 7 labels, got 6"):
        icefall.load(tensors, SYMBOLS[1:])
    with pytest.raises(ValueError, match=r"must hold 'decoder\.embedding\.weight'"):
        icefall.load({k: x for k, x in tensors.items() if "embedding" not in k}, SYMBOLS)


def test_symbols_are_read(tmp_path):
    path = tmp_path / "tokens.txt"
    path.write_text("<blk> 0\n▁a 2\n<unk> 1\n\n", "utf-8")
    assert icefall.read_symbols(path) == ["<blk>", "<unk>", "▁a"]
    for text in ("<blk> 0\na 2\n", "<blk>\n"):
        path.write_text(text)
        with pytest.raises(ValueError, match=r"tokens.txt: each line must hold a symbol and its"):
            icefall.read_symbols(path)
