"""Chooses the checkpoints that a folder keeps.

These are the newest few, and the last one in which an array was finite. Provisional checkpoints,
which were written after an exception, displace no regular one until a regular one follows them.

A checkpoint's manifest has its findings, which describe each array that holds NaN or infinity, and
the name of the exception after which it was written, if any.
"""

from collections.abc import Iterator, Mapping

from .manifest import Manifest

_Problems = set[tuple[str, str]]  # the name of an array, and what is wrong with it


def find_old(
    manifests: Mapping[int, Manifest | None], keep: int
) -> Iterator[tuple[int, str | None]]:
    """Yields each step beyond the newest `keep`, with a reason to keep it or None.

    The reason is the name of an array that is healthier there than in all newer checkpoints. If
    "w" is finite at the steps 10 and 20, and has NaN at 30 and 40, then ``keep=2`` yields
    (20, "w") and (10, None): step 20 is the last one from which "w" can be recovered.

    Args:
        manifests: the manifest of each checkpoint by step; None for a damaged one.
        keep: the number of newest checkpoints to keep.
    """
    provisional = _list_provisional(manifests)
    # The (array name, severity) pairs that all newer checkpoints share; None before the first
    # readable one.
    shared_problems: _Problems | None = None
    for num_newer, step in enumerate(sorted(manifests, reverse=True)):
        manifest = manifests[step]
        avoided_problems: _Problems = set()  # the shared ones that this checkpoint does not have
        if manifest is not None:  # A damaged checkpoint is no better than the newer ones.
            problems = _list_problems(manifest)
            if shared_problems is None:
                shared_problems = problems
            avoided_problems = shared_problems - problems
            shared_problems &= problems

        # Provisional checkpoints, saved after an exception, do not make a regular one older.
        age = num_newer if step in provisional else num_newer - len(provisional)
        if age < keep:
            continue
        if avoided_problems:
            array_name, _ = min(avoided_problems)
            yield step, array_name
        else:
            yield step, None


def _list_provisional(manifests: Mapping[int, Manifest | None]) -> list[int]:
    """Lists the steps of the provisional checkpoints after the last regular one."""
    steps = []
    for step in sorted(manifests, reverse=True):
        found = manifests[step]
        if found is None or found.exception is None:
            break
        steps.append(step)
    return steps


def _list_problems(manifest: Manifest) -> _Problems:
    """Returns a pair (array name, severity) for each severity that an array reaches."""
    problems = set()
    for name, finding in manifest.findings.items():
        problems.add((name, "not finite"))
        if finding.is_mostly_affected:
            problems.add((name, "mostly not finite"))
        if finding.is_wholly_affected:
            problems.add((name, "wholly not finite"))
    return problems
