"""Archives of `torch.save`. PyTorch 2.13 wrote state_dict.bin, as the first test expects it."""

import pickle
import shutil
import zipfile
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy

from gossamer.core.models import tensor_files
from gossamer.core.models.model_files import open_model

ARCHIVE = Path(__file__).with_name("state_dict.bin")


def test_views_parameters_and_types_are_those_that_pytorch_saved(tmp_path):
    matrix = np.arange(12, dtype=np.float32).reshape(3, 4)
    expected = {"matrix": matrix, "tied": matrix, "transposed": matrix.T, "row": matrix[1]}
    expected["bfloat16"] = matrix[:2, 1].astype(ml_dtypes.bfloat16)
    expected["half"] = np.array([0.5], np.float16)
    expected["count"] = np.array(7, np.int64)
    expected["empty"] = np.zeros((0, 2), np.float32)
    shutil.copy(ARCHIVE, tmp_path / "pytorch_model.bin")
    tensors = open_model(tmp_path).read_tensors()
    assert tensors.keys() == expected.keys()
    for name, tensor in expected.items():
        np.testing.assert_array_equal(tensors[name], tensor, strict=True)


def test_a_pickle_calls_no_function(tmp_path):
    class MakesFolder:
        def __reduce__(self):
            return shutil.copy, (str(ARCHIVE), str(tmp_path / "called"))

    with zipfile.ZipFile(tmp_path / "model.bin", "w") as archive:
        archive.writestr("archive/data.pkl", pickle.dumps({"weight": MakesFolder()}))
    with pytest.raises(ValueError, match=r"holds 'shutil\.copy', and only tensors are read"):
        tensor_files.read(tmp_path / "model.bin")
    assert not (tmp_path / "called").exists()


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (ARCHIVE.read_bytes()[:-200], "is damaged or cut off"),
        (b"", "is damaged or cut off"),
        (pickle.dumps(0x1950A86A20F9469CFC6C, protocol=2), r"format of PyTorch before 1\.6"),
    ],
    ids=["cut off", "empty", "old"],
)
def test_other_files_are_refused(tmp_path, content, message):
    (tmp_path / "model.bin").write_bytes(content)
    with pytest.raises(ValueError, match=message):
        tensor_files.read(tmp_path / "model.bin")


def test_mapped_safetensors_are_read_only_views_of_equal_tensors(tmp_path):
    tensors = {name: x.copy() for name, x in tensor_files.read(ARCHIVE).items()}
    safetensors.numpy.save_file(tensors, tmp_path / "model.safetensors", {"format": "pt"})
    mapped = tensor_files.read(tmp_path / "model.safetensors", mapped=True)
    assert mapped.keys() == tensors.keys()
    for name, tensor in tensors.items():
        np.testing.assert_array_equal(mapped[name], tensor, strict=True)
    assert not mapped["bfloat16"].flags.writeable
    (tmp_path / "cut off").write_bytes((tmp_path / "model.safetensors").read_bytes()[:-1])
    with pytest.raises(ValueError, match="is damaged or cut off"):
        tensor_files.read(tmp_path / "cut off", mapped=True)
