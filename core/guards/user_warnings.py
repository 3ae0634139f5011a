"""gossamer's warning category, and warnings that point at the user's line.

A fixed ``stacklevel`` cannot do that: transforms warn while they are traced, below any number of
frames of JAX, optax and flax.
"""

import inspect
import logging
import sys
import warnings
from types import FrameType

# Not `cli`, `benchmarks` or `tests`, which call the library as a user does.
_OWN_PACKAGES = frozenset(
    {"core", "language", "papers", "physics", "speech", "standalone", "testing", "vision"}
)
# Libraries whose transformations and wrappers stand between the user's code and ours.
_FRAMEWORKS = frozenset({"chex", "equinox", "flax", "haiku", "haliax", "jax", "jaxlib", "optax"})


class GossamerUserWarning(UserWarning):
    """The category of gossamer's warnings about your model, data or settings.

    Each warning is reported at the line of your code that led to it. With pytest, filter them all
    by ``-W ignore::gossamer.GossamerUserWarning``.

    Example:
        >>> import warnings
        >>> with warnings.catch_warnings(action="error", category=gossamer.GossamerUserWarning):
        ...     optimizer = gossamer.diloco(1e-3)  # a warning would now raise
    """

    _origin = ""  # the file that called `warn`


def warn(message: str) -> None:
    """Warns at the innermost line of the user's code, or else at the caller's."""
    frame, callers = inspect.currentframe(), []
    while frame is not None and (frame := frame.f_back) is not None:
        callers.append(frame)
    # In a worker thread or a callback of XLA, no frame is the user's.
    depth = next((depth for depth, caller in enumerate(callers) if _is_user_code(caller)), 0)
    warning = GossamerUserWarning(message)
    warning._origin = callers[0].f_code.co_filename
    warnings.warn(warning, stacklevel=depth + 2)


def log(message: str) -> None:
    """Shows a notice that a correct program may get, and which ``-W error`` must not raise."""
    logging.getLogger("gossamer").warning("gossamer: %s", message)


def find_origin(warning: Warning | str, reported_file: str) -> str:
    """Returns the file that issued a warning; for other categories, the file that Python names."""
    return warning._origin if isinstance(warning, GossamerUserWarning) else reported_file


def _is_user_code(frame: FrameType) -> bool:
    package, _, module = frame.f_globals.get("__name__", "").partition(".")
    if package == "gossamer":
        return module.partition(".")[0] not in _OWN_PACKAGES
    return package not in _FRAMEWORKS and package not in sys.stdlib_module_names
