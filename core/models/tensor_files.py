"""Files of named tensors: safetensors, and the archives of ``torch.save``, read without PyTorch.

Such an archive is a zip file with a pickle, ``data.pkl``, and the bytes of each storage in
``data/KEY`` (``torch/serialization.py``). A pickle can call any function, so this reader knows only
those that rebuild a `state_dict`, and runs its own in their place.
"""

import collections
import json
import math
import mmap
import pickle
import zipfile
from pathlib import Path
from typing import Any

import ml_dtypes  # which also lets safetensors load bfloat16
import numpy as np
import safetensors.numpy

_STORAGES = {
    "BFloat16Storage": ml_dtypes.bfloat16,
    "BoolStorage": np.bool_,
    "ByteStorage": np.uint8,
    "CharStorage": np.int8,
    "DoubleStorage": np.float64,
    "FloatStorage": np.float32,
    "HalfStorage": np.float16,
    "IntStorage": np.int32,
    "LongStorage": np.int64,
}
_MAPPED_TYPES = {"BF16": ml_dtypes.bfloat16, "F16": np.float16, "F32": np.float32}
_PICKLE = b"\x80\x02"  # how files of PyTorch before 1.6 begin, which are no zip files
_SAVE_ANEW = "load the model with transformers, and write it anew by `save_pretrained`."


def read(path: Path, *, mapped: bool = False) -> dict[str, np.ndarray]:
    """Returns the tensors of a file; ValueError if it is damaged or holds more than tensors.

    With `mapped`, safetensors are read-only views of the file, which take memory only when read.
    """
    with path.open("rb") as file:
        start = file.read(9)
    is_safetensors = start[8:] == b"{"  # JSON follows the eight bytes of its length
    if not is_safetensors and start.startswith(_PICKLE):
        raise ValueError(f"{path}: has the format of PyTorch before 1.6; {_SAVE_ANEW}")
    if not is_safetensors:
        return _read_torch(path)
    try:
        return _map_safetensors(path) if mapped else safetensors.numpy.load_file(path)
    except safetensors.SafetensorError:
        raise damaged(path) from None


def damaged(path: Path) -> ValueError:
    """Returns the error for a model's file that cannot be read."""
    path = path.resolve() if path.is_symlink() else path  # as files in the hub's cache are
    return ValueError(
        f"{path}: is damaged or cut off; remove it to download it again, or save it anew."
    )


def _map_safetensors(path: Path) -> dict[str, np.ndarray]:
    """Maps a file that holds the length of a JSON header, that header, and the tensors."""
    with safetensors.safe_open(path, "numpy") as checked, path.open("rb") as file:
        mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        start = 8 + int.from_bytes(mapping[:8], "little")
        header, tensors = json.loads(mapping[8:start]), {}
        for name in checked.offset_keys():
            entry = header[name]
            if (dtype := _MAPPED_TYPES.get(entry["dtype"])) is None:
                tensors[name] = checked.get_tensor(name)
            else:
                offset = start + entry["data_offsets"][0]
                tensors[name] = np.ndarray(entry["shape"], dtype, mapping, offset)
    return tensors


class _ForeignObjectError(Exception):
    """A pickle names a function or class that no `state_dict` needs."""


def _read_torch(path: Path) -> dict[str, np.ndarray]:
    with path.open("rb") as file:
        try:
            with zipfile.ZipFile(file) as archive:
                tensors = dict(_StateDictReader(archive).load())
        except _ForeignObjectError as error:
            raise ValueError(
                f"{path}: holds {str(error)!r:.60}, and only tensors are read; if you trust the "
                f"file, {_SAVE_ANEW}"
            ) from None
        except MemoryError:
            raise
        except Exception:  # a damaged pickle raises errors of any class
            raise damaged(path) from None
    return {name: x for name, x in tensors.items() if isinstance(x, np.ndarray)}


class _StateDictReader(pickle.Unpickler):
    """Unpickles dictionaries of tensors as NumPy arrays, and nothing else."""

    def __init__(self, archive: zipfile.ZipFile):
        # PyTorch compresses nothing, so a small file cannot fill the memory.
        if any(entry.compress_type != zipfile.ZIP_STORED for entry in archive.infolist()):
            raise zipfile.BadZipFile
        (name,) = (name for name in archive.namelist() if name.endswith("/data.pkl"))
        super().__init__(archive.open(name))
        self._archive, self._root = archive, name.removesuffix("/data.pkl")
        self._storages: dict[str, np.ndarray] = {}  # tied weights share one

    def find_class(self, module: str, name: str) -> Any:
        match module, name:
            case "collections", "OrderedDict":
                return collections.OrderedDict
            case "torch._utils", "_rebuild_tensor_v2":
                return _view_storage
            case "torch._utils", "_rebuild_parameter":
                return lambda tensor, *_: tensor
            case "torch", _ if name in _STORAGES:
                return name
        raise _ForeignObjectError(f"{module}.{name}")

    def persistent_load(self, pid: Any) -> np.ndarray:
        _, storage_class, key, _device, _size = pid
        if key not in self._storages:
            content = self._archive.read(f"{self._root}/data/{key}")
            self._storages[key] = np.frombuffer(content, _STORAGES[storage_class])
        return self._storages[key]


def _view_storage(
    storage: np.ndarray, offset: int, shape: tuple[int, ...], strides: tuple[int, ...], *_: Any
) -> np.ndarray:
    """Views a tensor whose offset and strides count elements; NumPy checks its bounds."""
    if math.prod(shape) > storage.size:
        raise ValueError("a tensor is larger than its storage")
    size = storage.itemsize
    in_bytes = [stride * size for stride in strides]
    return np.ndarray(shape, storage.dtype, storage.view(np.uint8), offset * size, in_bytes)
