"""The speed benchmark of fusion gives every library the same networks and a real search."""

import dataclasses
import time

import pytest

from gossamer.speech import audio
from gossamer.speech.config import language_model
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.runtime.transcriber.transcriber import Search


@pytest.mark.checkout
@pytest.mark.release
def test_small_networks_agree_along_the_search_of_the_trained_model(monkeypatch, capsys):
    from gossamer.benchmarks.speech import fusion_speed  # a wheel has no benchmarks

    model = dataclasses.replace(
        fusion_speed.RUN.model, encoder_layers=2, encoder_size=32, predictor_size=32
    )
    monkeypatch.setattr(fusion_speed, "RUN", dataclasses.replace(fusion_speed.RUN, model=model))
    for name, config in language_model.PRESETS.items():
        monkeypatch.setitem(
            language_model.PRESETS, name, dataclasses.replace(config, size=32, embedding_size=32)
        )
    guide, search = fusion_speed.load_guide(), Search(fusion_speed.BEAM)
    steering = fusion_speed.record(
        guide, audio.read(PROMPTS / "please-try-again.flac", 8000), search
    )
    assert guide.vocabulary.decode(steering.labels) == "please try again"

    libraries = fusion_speed.build_libraries(fusion_speed.draw_models(len(guide.vocabulary)))
    outputs = {
        name: fusion_speed.replay(guide, networks, steering, search, time.time).last_outputs
        for name, networks in libraries.items()
    }
    # Rounding noise of the activations; unrelated networks would differ by more than 1.
    tolerances = {"int4": 0.25, "int8": 0.03, "float32": 1e-4}
    for name, output in outputs.items():
        error = fusion_speed.largest_error(output, outputs["ONNX Runtime float32"])
        assert error < tolerances[name.split()[-1]]

    words = ["--short", "--rounds", "1", str(PROMPTS / "please-try-again.flac")]
    monkeypatch.setattr("sys.argv", ["fusion_speed", *words])
    monkeypatch.setattr(fusion_speed, "use_one_thread", lambda: None)  # it would outlast the test
    monkeypatch.setattr(fusion_speed, "print_floor", lambda *arguments: None)  # reads 5 GB
    fusion_speed.main()
    printed = capsys.readouterr().out
    assert printed.count("ONNX Runtime") == printed.count("ONNX Runtime int8") == 1
