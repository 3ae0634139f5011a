"""Gives each case of a test the marks of its tier, so that ``-m`` selects a tier.

    first     neither mark                  make test
    second    slow and not release          make test-slow
    third     release                       make test-release, or a part by make test-share

``@pytest.mark.sampled(2, 6)`` spreads a grid: two of its cases are in the first tier, four more in
the second, and the others in the third. With ``sampled(2)`` all others are in the second.
``sampled(0, 6, always=["ring-pmap"])`` also puts the cases with those ids into the first tier.
"""

import collections
import hashlib

import pytest


def mark_tiers(items):
    """Adds `slow` and `release` to the collected cases, by their own marks and their samples."""
    grids = collections.defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled"):
            grids[item.nodeid.partition("[")[0]].append(item)
    for cases in grids.values():
        sample = cases[0].get_closest_marker("sampled")
        first, second, *_ = *sample.args, len(cases)
        always = sample.kwargs.get("always", ())
        cases = [item for item in cases if item.name.partition("[")[2][:-1] not in always]
        cases.sort(key=lambda item: shuffle_key(item.name))
        for item in cases[first:]:
            item.add_marker(pytest.mark.slow)
        for item in cases[second:]:
            item.add_marker(pytest.mark.release)
    for item in items:
        if item.get_closest_marker("on_demand"):
            item.add_marker(pytest.mark.release)
        if item.get_closest_marker("release"):
            item.add_marker(pytest.mark.slow)


def shuffle_key(name):
    """An order that mixes all axes of a grid, is the same everywhere, and survives new cases."""
    return hashlib.sha256(name.encode()).digest()
