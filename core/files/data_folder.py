"""The cache folder of downloads and prepared data."""

import contextlib
import io
import os
import pathlib
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from absl import logging

from . import cache_entries, cache_kinds, locks, whole_file
from .caching import cache_dir

Builder = TypeVar("Builder", bound=Any)  # a `tfds.core.DatasetBuilder`, which core does not import


def default_data_dir() -> pathlib.Path:
    """Where prepared data go: ``$TFDS_DATA_DIR``, else `cache_dir`."""
    folder = os.environ.get("TFDS_DATA_DIR")
    return pathlib.Path(folder).expanduser() if folder else cache_dir()


@contextlib.contextmanager
def quiet() -> Iterator[None]:
    """Suppresses standard output and warnings while a data set is prepared."""
    verbosity = logging.get_verbosity()
    logging.set_verbosity(logging.ERROR)  # it warns that what it is about to write is not there
    try:
        with contextlib.redirect_stdout(io.StringIO()):
            yield
    finally:
        logging.set_verbosity(verbosity)


def prepare(make: Callable[[], Builder]) -> Builder:
    """Makes the builder of a tensorflow-datasets data set, and prepares it unless that is done."""
    with quiet():
        builder = make()
        if builder.is_prepared():
            return builder
        folder = pathlib.Path(builder.data_dir_root, builder.name)
        cache_entries.claim(folder, cache_kinds.PREPARED)
        with locks.one_at_a_time(folder, "prepares the same data"):
            try:
                return _prepare_unless_done(make)
            except Exception:  # refused data leave nothing behind
                cache_entries.abandon(folder, cache_kinds.PREPARED)
                raise


def _prepare_unless_done(make: Callable[[], Builder]) -> Builder:
    builder = make()  # anew, since a builder reads what is prepared only when it is made
    try:
        if not builder.is_prepared():
            builder.download_and_prepare()
    except OSError:
        # Where locks do not work, another process may have renamed its equal folder into place.
        builder = make()
        if not builder.is_prepared():
            raise
    except RuntimeError as error:
        if system := whole_file.as_system_error(error, builder.data_dir):
            raise system from error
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
        if isinstance(error, OSError) and error.filename:  # of this machine's disk
            raise
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise ValueError(
            f"`data` {name} is not prepared in {data_dir} and could not be downloaded "
            f"({reason:.200}); set TFDS_DATA_DIR to a folder where it is."
        ) from error
