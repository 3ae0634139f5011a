"""The images that are held out of a folder without a test set: a tenth of each class.

Images that look alike form a group, see `copies`, which stays on one side. Groups are drawn in the
order of their files' digests, which is as good as random. A run records what was drawn by those
digests, so it finds the same images after they were renamed, or moved to another class.

Copies among the held-out images are right or wrong together, so an interval counts their groups.
These are narrower: their images must also share details.
"""

import collections
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import copies

TEST_SHARE = 0.1
# So many different files that look alike, such as scans of one form or frames of a fixed camera,
# are taken for a uniform class, and not for copies of one picture, if they are nearly all of it.
_UNIFORM_CLASS = 10
# Beyond this share, most of the other images would have to be held out, and those are odd ones.
_UNIFORM_SHARE = 1 - 2 * TEST_SHARE


class Holdout(NamedTuple):
    """The held-out images of a folder."""

    keys: tuple[str, ...]  # of the images that were drawn; none if the folder has a test set
    crossing: set[Path]  # held-out images that are copies or near copies of training images
    groups: tuple[tuple[str, ...], ...]  # digests of held-out images that are near copies


def draw(classes: copies.Classes, embed: copies.Embed | None = None) -> Holdout:
    """Draws about a tenth of each class, and at least one image unless it has only one picture."""
    digests = {file: copies.digest(file) for files in classes.values() for file in files}
    num_labels = collections.Counter(
        digest for files in classes.values() for digest in {digests[file] for file in files}
    )
    held_out, crossing, all_alike, all_groups = set(), set(), [], []
    for files in classes.values():
        looks = copies.describe(files, embed)
        alike = _group_class(looks, digests)
        all_alike += alike
        # A file that lies in several classes is trained on in all of them.
        groups = [group for group in alike if all(num_labels[digests[x]] == 1 for x in group)]
        groups.sort(key=lambda group: digests[group[0]])
        drawn = _take_share(groups, len(looks.files))
        held_out |= drawn
        crossing |= copies.find_near(looks, drawn)
        all_groups += copies.confirm_groups(looks, alike, drawn)
    if not held_out:  # Each class is one picture over and over. It trains, with a warning.
        for files in classes.values():
            held_out |= _take_share([[file] for file in files], len(files))
        crossing, all_groups = held_out, all_alike
    keys = _make_keys(digests)
    drawn_keys = tuple(sorted(keys[file] for file in held_out))
    return Holdout(drawn_keys, crossing, _name_groups(all_groups, held_out, digests))


def inspect(
    train: copies.Classes, test: copies.Classes, embed: copies.Embed | None = None
) -> Holdout:
    """Finds the copies across given splits, and those among the test images."""
    crossing, groups = copies.find_identical(train, test), []
    for label, tested in test.items():
        looks = copies.describe([*train.get(label, ()), *tested], embed)
        digests = {file: copies.digest(file) for file in looks.files}
        crossing |= copies.find_near(looks, set(tested))
        confirmed = copies.confirm_groups(looks, _group_class(looks, digests), set(tested))
        groups += _name_groups(confirmed, set(tested), digests)
    return Holdout((), crossing, tuple(groups))


def count_members(files: Iterable[Path], groups: Iterable[Sequence[str]]) -> list[int]:
    """Counts the files in each of the `groups` of a `Holdout`; any other picture is its own."""
    first_of = {digest: group[0] for group in groups for digest in group}
    marks = (first_of.get(digest, digest) for digest in map(copies.digest, files))
    return list(collections.Counter(marks).values())


def recall(files: Iterable[Path], keys: Sequence[str]) -> set[Path]:
    """Finds the files that `draw` has held out, by their keys."""
    wanted = set(keys)
    found = _make_keys({file: copies.digest(file) for file in files})
    return {file for file, key in found.items() if key in wanted}


def _group_class(looks: copies.Looks, digests: Mapping[Path, str]) -> list[list[Path]]:
    """Groups the look-alikes in a class; of a uniform one, only equal files."""
    groups = _gather(looks.files, copies.group(looks, [digests[file] for file in looks.files]))
    largest = max(groups, key=len, default=[])
    different = _gather(largest, [digests[file] for file in largest])
    if len(largest) > _UNIFORM_SHARE * len(looks.files) and len(different) >= _UNIFORM_CLASS:
        return different + [group for group in groups if group is not largest]
    return groups


def _name_groups(
    groups: Iterable[list[Path]], held_out: set[Path], digests: Mapping[Path, str]
) -> tuple[tuple[str, ...], ...]:
    """Gives the digests of each group's held-out files, where there are several."""
    named = (sorted({digests[file] for file in group if file in held_out}) for group in groups)
    return tuple(tuple(group) for group in named if len(group) > 1)


def _make_keys(digests: Mapping[Path, str]) -> dict[Path, str]:
    """Names files by their digests; the second of several equal ones is DIGEST-2."""
    keys, seen = {}, collections.Counter()
    for file, digest in digests.items():
        seen[digest] += 1
        keys[file] = digest if seen[digest] == 1 else f"{digest}-{seen[digest]}"
    return keys


def _gather(files: Sequence[Path], marks: Iterable[Any]) -> list[list[Path]]:
    """Groups the files that have the same mark."""
    groups = collections.defaultdict(list)
    for file, mark in zip(files, marks, strict=True):
        groups[mark].append(file)
    return list(groups.values())


def _take_share(groups: Sequence[list[Path]], total: int) -> set[Path]:
    """Takes the first groups that fit into the share of a class of `total` images."""
    share = max(1, round(TEST_SHARE * total))
    groups = [group for group in groups if 2 * len(group) <= total]  # Half always stays.
    taken: set[Path] = set()
    for group in groups:
        if len(taken) + len(group) <= share:
            taken.update(group)
    # A few odd images beside large groups would be no test of the class.
    too_large = [group for group in groups if group[0] not in taken]
    if 2 * len(taken) < share and too_large:
        return set(min(too_large, key=len))
    return taken
