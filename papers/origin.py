"""Which code and machine made a measurement, so that a stored result can be repeated."""

import collections
import functools
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import jax

from .. import __version__
from ..core.guards import resources

Origin = dict[str, Any]

_PACKAGE = Path(__file__).resolve().parents[1]
_COMMIT_DIGITS = 8


@functools.cache  # a process keeps running the code that it has imported
def of_this_process(root: Path = _PACKAGE) -> Origin:
    """Returns the release, the commit, JAX's version, and the processor with its accelerators.

    The commit is None for an installed package, and ends in "-dirty" if the checkout was edited.
    """
    processor = resources.describe_processor()
    if jax.default_backend() != "cpu":
        processor = f"{jax.device_count()} x {jax.devices()[0].device_kind}, beside {processor}"
    return {
        "release": __version__,
        "commit": _find_commit(root),
        "jax": jax.__version__,
        "processor": processor,
    }


def summarize(trials: Iterable[tuple[Origin, float]]) -> list[Origin]:
    """Returns each origin once, with the number of its trials and their total CPU time."""
    seconds_by_origin = collections.defaultdict(list)
    for origin, cpu_seconds in trials:
        seconds_by_origin[tuple(origin.items())].append(cpu_seconds)
    return [
        dict(origin) | {"trials": len(seconds), "cpu_seconds": round(sum(seconds))}
        for origin, seconds in seconds_by_origin.items()
    ]


def describe(origins: Sequence[Origin]) -> str:
    """Puts the result of `summarize` into a sentence."""
    parts = []
    for origin in origins:
        code = f"commit {origin['commit']}" if origin["commit"] else f"release {origin['release']}"
        part = f"{code} with jax {origin['jax']} on {origin['processor']}"
        if "cpu_seconds" in origin:
            part += f", in {origin['cpu_seconds'] / 60:,.1f} CPU minutes"
        parts.append(part)
    return f"Measured by {'; and by '.join(parts)}."


def _find_commit(root: Path) -> str | None:
    # An installed package may lie inside the user's own repository, whose commit is not ours.
    if not (root / ".git").exists():
        return None
    command = "git", "describe", "--always", "--dirty", "--exclude=*", f"--abbrev={_COMMIT_DIGITS}"
    try:
        described = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError):  # as for another user's checkout
        return None
    return described.stdout.strip()
