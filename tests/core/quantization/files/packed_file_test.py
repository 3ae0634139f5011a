"""Header entries beyond the limit of safetensors."""

import numpy as np
import pytest
import safetensors.numpy

from gossamer.core.quantization.files import packed_file

TENSORS = {"weight": np.arange(3, dtype=np.float32)}


def read(path):
    return packed_file.read_tensors(path, ["test"], "test", "save it again")


@pytest.mark.slow
def test_an_entry_may_be_longer_than_a_header(tmp_path):
    header, path = {"format": "test", "long": "0123456789" * 10_000_001}, tmp_path / "file"
    with pytest.raises(safetensors.SafetensorError, match="too large"):
        safetensors.numpy.save(TENSORS, header)
    path.write_bytes(packed_file.serialize(TENSORS, header))
    found, tensors = read(path)
    assert (found.keys(), tensors.keys()) == ({*header, "sha256"}, TENSORS.keys())
    assert (found["long"] == header["long"]) is True  # pytest would explain a mismatch for hours
    assert packed_file.read_format(path) == "test"


def test_damage_to_a_long_entry_is_noticed(tmp_path, monkeypatch):
    monkeypatch.setattr(packed_file, "_MAX_ENTRY", 10)
    content = packed_file.serialize(TENSORS, {"format": "test", "long": "é" * 100})
    (path := tmp_path / "file").write_bytes(content)
    assert packed_file.read_header(path)["long"] == "é" * 100
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    with pytest.raises(ValueError, match="copy the file again"):
        read(path)
