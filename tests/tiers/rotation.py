"""Selects one share of the third tier, which CI changes with the commit so that none goes stale.

    pytest --share 5a5dfe4f     the share of that commit, or of any other hexadecimal number

A case's share depends on its name alone. Cases that are marked `on_demand` are in no share.
"""

import pytest

from .sampling import shuffle_key

NUM_SHARES = 64  # A share then takes about ten minutes on two slow cores; see BUILD.md.


def pytest_addoption(parser):
    parser.addoption(
        "--share",
        type=lambda digits: int(digits, 16) % NUM_SHARES,
        metavar="HEX",
        help=f"run one of {NUM_SHARES} shares of the third tier, given a commit or another number",
    )


@pytest.hookimpl(trylast=True)  # once the tiers are marked
def pytest_collection_modifyitems(config, items):
    share = config.getoption("share")
    if share is not None:
        config.hook.pytest_deselected(items=[x for x in items if find_share(x) != share])
        items[:] = [item for item in items if find_share(item) == share]


def find_share(item):
    """Returns the number of a case's share, or None if it is in none."""
    if not item.get_closest_marker("release") or item.get_closest_marker("on_demand"):
        return None
    return int.from_bytes(shuffle_key(item.nodeid)) % NUM_SHARES
