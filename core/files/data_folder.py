"""The cache folder of downloads and prepared data.

To prepare a data set is to download it and convert it to record files. An entry of the cache is a
folder that `cache_entries.claim` has created and marked as gossamer's; `cache_entries.abandon`
removes it if it is unused.
"""

import contextlib
import io
import os
import pathlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

from absl import logging

from ..guards import extras
from . import cache_entries, cache_kinds, locks, whole_file
from .caching import cache_dir


def default_data_dir() -> pathlib.Path:
    """Where prepared data go: ``$TFDS_DATA_DIR``, else `cache_dir`."""
    folder = os.environ.get("TFDS_DATA_DIR")
    return pathlib.Path(folder).expanduser() if folder else cache_dir()


@contextlib.contextmanager
def quiet() -> Iterator[None]:
    """Suppresses standard output and warnings while a data set is prepared."""
    verbosity = logging.get_verbosity()
    logging.set_verbosity(logging.ERROR)  # tensorflow-datasets warns of files it has yet to write
    try:
        with contextlib.redirect_stdout(io.StringIO()):
            yield
    finally:
        logging.set_verbosity(verbosity)


@contextlib.contextmanager
def preparing(folder: pathlib.Path) -> Iterator[None]:
    """Makes a data set's folder an entry of the cache, and holds its lock."""
    cache_entries.claim(folder, cache_kinds.PREPARED)
    with locks.one_at_a_time(folder, "prepares the same data"):
        try:
            yield
        except Exception:  # Data that were rejected must leave no empty entry behind.
            cache_entries.abandon(folder, cache_kinds.PREPARED)
            raise


@contextlib.contextmanager
def system_errors(folder: str | os.PathLike[str]) -> Iterator[None]:
    """Turns a RuntimeError about a full or read-only disk into an OSError that names `folder`.

    The package array-record reports such failures only as the text of a RuntimeError.
    """
    try:
        yield
    except RuntimeError as error:
        if os_error := whole_file.as_system_error(error, folder):
            raise os_error from error
        raise


def import_tfds() -> Any:
    """Imports tensorflow-datasets, which only its own data sets need; ValueError on failure."""
    with quiet():
        # If its import fails, it logs a traceback and stays an empty module.
        logging.set_verbosity(logging.FATAL)
        with extras.needed("datasets"):
            import tensorflow_datasets as tfds

    if not hasattr(tfds, "builder"):
        raise ValueError(
            "these data need tensorflow-datasets, which cannot be imported; `python -c 'import "
            "tensorflow_datasets'` shows why. On Colab, protobuf is too old for it: run `pip "
            "install 'protobuf>=6.31.1,<7'`, and restart the session."
        )
    if not sys.stderr.isatty():  # progress is for terminals only
        tfds.disable_progress_bar()
    return tfds


def prepare[Builder: Any](make: Callable[[], Builder]) -> Builder:
    """Returns the tensorflow-datasets builder from `make`, after preparing its data if needed.

    A lock keeps two processes from preparing the same data set at once.
    """
    with quiet():
        builder = make()
        if builder.is_prepared():
            return builder
        folder = pathlib.Path(builder.data_dir_root, builder.name)
        with preparing(folder), system_errors(builder.data_dir):
            return _prepare_unless_done(make)


def _prepare_unless_done[Builder: Any](make: Callable[[], Builder]) -> Builder:
    """Returns a builder of prepared data; another process may have prepared them meanwhile."""
    builder = make()  # anew, since a builder reads what is prepared only when it is made
    try:
        if not builder.is_prepared():
            builder.download_and_prepare()
    except OSError:
        # Where locks do not work, another process may have renamed its equal folder into place.
        builder = make()
        if not builder.is_prepared():
            raise
    return builder


@contextlib.contextmanager
def plain_failures(name: str, data_dir: str | os.PathLike[str]) -> Iterator[None]:
    """Turns failures of tensorflow-datasets to prepare a data set into a ValueError."""
    try:
        yield
    except ImportError as error:
        raise ValueError(
            f"`data` {name} is not prepared in {data_dir}, and preparing it takes a package that "
            f"is missing ({error}); install it once (pip install tensorflow-cpu), or set "
            "TFDS_DATA_DIR to a folder where it is prepared as array_record."
        ) from error
    except Exception as error:
        if isinstance(error, OSError) and error.filename:  # an error of the local disk
            raise
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise ValueError(
            f"`data` {name} is not prepared in {data_dir} and could not be downloaded "
            f"({reason:.200}); set TFDS_DATA_DIR to a folder where it is."
        ) from error
