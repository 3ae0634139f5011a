"""What orbax's paths lack in a bucket: fresh listings, checksums, copies, conditional writes.

A bucket is cloud object storage, such as gs://name. Its paths are `etils.epath` paths, which reach
it through gcsfs or TensorFlow.
"""

import base64
import concurrent.futures
import os
from typing import Any, NamedTuple

from . import orbax_errors

# The timeout of a request. TensorStore would retry for 15 minutes; this matches gcsfs.
_REQUEST_SECONDS = 30.0


class Description(NamedTuple):
    """What a bucket knows about a file without reading it."""

    size: int  # in bytes
    crc32c: int | None  # Google Cloud Storage computes it on every upload; an emulator may not.


def forget_listings(path: Any) -> None:
    """Drops gcsfs's cached listings, which never expire and miss other processes' changes."""
    backend: Any = getattr(path, "_backend", None)
    if hasattr(backend, "fs"):  # TensorFlow's backend has no such cache.
        backend.fs(os.fspath(path)).invalidate_cache()


def describe_files(folder: Any) -> dict[str, Description]:
    """Lists all files below a folder by relative path; empty if no fsspec client is installed."""
    import fsspec

    try:
        client, root = fsspec.url_to_fs(os.fspath(folder), use_listings_cache=False)
    except ImportError:  # An older orbax does not require gcsfs, and may use TensorFlow.
        return {}
    files = {}
    for path, details in client.find(root, detail=True).items():
        encoded = details.get("crc32c")
        # The listing has the checksum as big-endian bytes in base64.
        crc32c = int.from_bytes(base64.b64decode(encoded)) if encoded else None
        files[path.removeprefix(f"{root}/")] = Description(int(details["size"]), crc32c)
    return files


def copy_folder(source: Any, target: Any) -> None:
    """Copies all files below a folder, within the bucket and so without downloading them."""

    def list_files(folder: Any) -> list[Any]:
        entries = folder.iterdir()
        return [file for x in entries for file in (list_files(x) if x.is_dir() else [x])]

    def copy(file: Any) -> None:
        file.copy(target / file.relative_to(source), overwrite=True)

    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(copy, list_files(source)))
    forget_listings(target.parent)


class SharedFile:
    """A small file that changes only if nobody else has changed it since it was last read.

    Its methods raise OSError if the bucket refuses or does not answer.
    """

    def __init__(self, path: Any):
        """Opens the file as a TensorStore key-value store, which has conditional writes."""
        import tensorstore
        from orbax.checkpoint._src.path import gcs_utils

        self._path = path
        address = path.as_uri()
        if address.startswith("gs://") and hasattr(gcs_utils, "get_kvstore_for_gcs"):
            address = gcs_utils.get_kvstore_for_gcs(path)  # A zonal bucket needs another driver.
        self._store = self._wait(tensorstore.KvStore.open(address))
        self._generation: bytes | None = None  # the bucket's version number

    def read(self) -> bytes | None:
        """Returns the content, or None if there is no such file."""
        result = self._wait(self._store.read(""))
        self._generation = result.stamp.generation
        return result.value if result.state == "value" else None

    def replace(self, content: bytes | None) -> bool:
        """Writes the file, or removes it for None; returns False if it has changed since `read`."""
        stamp = self._wait(self._store.write("", content, if_equal=self._generation))
        return bool(stamp.generation)  # TensorStore leaves it empty if `if_equal` has failed.

    def _wait(self, future: Any) -> Any:
        """Returns a TensorStore request's result; raises OSError on a failure or a timeout."""
        try:
            return future.result(timeout=_REQUEST_SECONDS)
        except (ValueError, TimeoutError) as error:
            future.cancel()
            raise OSError(f"{self._path}: {orbax_errors.reason(error)}") from error
