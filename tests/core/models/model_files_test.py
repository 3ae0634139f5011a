"""Models by name, revision and folder, and the digests by which the cache knows them."""

import json
import os
import shutil

import numpy as np
import pytest
import safetensors.numpy

from gossamer.core.models.model_files import open_model

FIRST, SECOND = "a" * 40, "b" * 40


def model_files(value):
    weights = safetensors.numpy.save({"layer.weight": np.full((2, 2), value, np.float32)})
    return {"config.json": b'{"model_type": "made up"}', "model.safetensors": weights}


def read_value(name):
    return open_model(name).read_tensors()["layer.weight"][0, 0]


@pytest.mark.slow
def test_a_cached_model_opens_without_a_request_until_main_is_asked_for(mock_hub):
    mock_hub.publish("lab/tuned", FIRST, model_files(1))
    assert read_value("lab/tuned") == 1
    mock_hub.publish("lab/tuned", SECOND, model_files(2))
    mock_hub.requests.clear()
    assert read_value("lab/tuned") == 1
    assert not mock_hub.requests
    assert read_value("lab/tuned@main") == 2
    assert read_value("lab/tuned") == 2


@pytest.mark.slow
def test_a_revision_is_a_commit_or_a_tag(mock_hub):
    mock_hub.publish("lab/tuned", FIRST, model_files(1), tag="v1")
    mock_hub.publish("lab/tuned", SECOND, model_files(2))
    assert [read_value(f"lab/tuned{x}") for x in ("@v1", f"@{FIRST}", "")] == [1, 1, 2]
    assert open_model("lab/tuned@v1").describe_revisions() == {"lab/tuned@v1": FIRST}


@pytest.mark.slow
def test_a_repository_of_adapters_brings_its_base(mock_hub):
    mock_hub.publish("lab/base", FIRST, model_files(1))
    mock_hub.publish("lab/base", SECOND, model_files(100))
    config = {"peft_type": "LORA", "base_model_name_or_path": "lab/base", "revision": FIRST}
    factors = {
        "base_model.model.layer.lora_A.weight": np.full((1, 2), 2, np.float32),
        "base_model.model.layer.lora_B.weight": np.full((2, 1), 3, np.float32),
    }
    files = {
        "adapter_config.json": json.dumps(config | {"lora_alpha": 4}).encode(),
        "adapter_model.safetensors": safetensors.numpy.save(factors),
    }
    mock_hub.publish("lab/adapter", FIRST, files)
    assert read_value("lab/adapter") == 1 + 4 * 3 * 2
    mock_hub.requests.clear()
    adapter = open_model("lab/adapter")
    assert adapter.read_json("config.json") == {"model_type": "made up"}
    assert adapter.digest_weights() != open_model(f"lab/base@{FIRST}").digest_weights()
    assert not mock_hub.requests


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("lab/gated", "is gated; accept its terms .* `hf auth login`"),
        ("lab/absent", "no such model; check the name"),
        ("lab/tuned@v9", "has no revision 'v9'"),
        ("some/deep/folder", "there is no such folder; a model of the hub is named"),
    ],
)
def test_the_cause_of_a_refusal_is_named(mock_hub, name, message):
    mock_hub.publish("lab/tuned", FIRST, model_files(1))
    with pytest.raises(ValueError, match=message):
        open_model(name)


@pytest.mark.slow
def test_the_digest_follows_the_contents_of_weights_alone(mock_hub, tmp_path):
    mock_hub.publish("lab/tuned", FIRST, model_files(1))
    mock_hub.publish("lab/tuned", SECOND, model_files(1) | {"README.md": b"A model card."})
    folder = tmp_path / "saved"
    folder.mkdir()
    for name, content in model_files(1).items():
        (folder / name).write_bytes(content)
    renamed = shutil.copytree(folder, tmp_path / "renamed")
    os.utime(renamed / "model.safetensors", (0, 0))
    names = f"lab/tuned@{FIRST}", f"lab/tuned@{SECOND}", folder, renamed
    (digest,) = {open_model(name).digest_weights() for name in names}

    (renamed / "model.safetensors").write_bytes(model_files(2)["model.safetensors"])
    os.utime(renamed / "model.safetensors", (0, 0))
    assert open_model(renamed).digest_weights() != digest
