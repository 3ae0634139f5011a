"""The rules that decide which weights and inputs are rounded, where releases differ.

A model that was trained with some weights in float, or with others rounded, loses accuracy if that
changes. So its checkpoints and its packed file keep their edition, and any change to what is
rounded needs a new one here.
"""

import enum


class Edition(enum.IntEnum):
    """An edition of the rules, named by the release that brought it; files store its number."""

    V0_5 = 1
    """Any sliced or indexed array is a table, and masks are weights like others. A weight counts as
    not multiplied where it is concatenated, enters `shard_map`, or is carried or returned by a loop
    or branch. A weight that `init` does not use stays in float. Levels of `trainable` are fixed."""
    V0_6 = 2
    """A weight counts as not multiplied behind `all_gather` and within `custom_vmap`, and a frozen
    filter bank is a weight like others. A product leaves its inputs in float if its weight has
    passed a custom derivative in training; and, for a rotated weight, if it takes several of its
    matrices as one, or one shard of its outputs."""
    V0_7 = 3
    """As docs/quantization.md describes them."""


CURRENT_EDITION = Edition.V0_7
PRETRAINED_EDITION = Edition.V0_6  # of `quantize_pretrained`, whose codes caches keep
_BY_RELEASE = {None: CURRENT_EDITION, "0.5.0": Edition.V0_5, "0.6.0": Edition.V0_6}


def find_edition(release: str | None) -> Edition:
    """Returns the edition that the argument `release` of a public function selects."""
    if release not in _BY_RELEASE:
        raise ValueError(
            f'`release` must be "0.5.0" or "0.6.0", got {release!r}; leave it out for the current '
            "rules."
        )
    return _BY_RELEASE[release]
