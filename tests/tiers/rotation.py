"""Selects one share of the third tier, which CI changes with the commit so that none goes stale.

    pytest --share 5a5dfe4f     the share of that commit, or of any other hexadecimal number

A case's share depends on its name alone. Cases that are marked `on_demand` are in no share.

Cases take from a second to minutes, so a share is cut by time: when its budget is spent, the cases
that have not started are skipped, except those of the three transforms. The order depends on the
whole commit, so each case gets its turn.
"""

import time

import pytest

from .sampling import shuffle_key

NUM_SHARES = 64  # Each then has about 110 cases, of which half test the three transforms.
BUDGET_SECONDS = 120  # after the collection, within which the other cases may start
# Words in the paths of the tests of fake quantization, gossip and gradient compression.
TRANSFORMS = (
    "conventions",
    "gossip",
    "gradient_compression",
    "kernels",
    "mesh_nodes",
    "quantization",
    "replicas",
    "trained_as_deployed",
)
OUT_OF_TIME = "the share's time is spent"  # .ci/run looks for these words
START = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption(
        "--share",
        type=lambda digits: int(digits, 16),
        metavar="HEX",
        help=f"run one of {NUM_SHARES} shares of the third tier, given a commit or another number",
    )
    parser.addoption("--whole-share", action="store_true", help="run it without a budget of time")


@pytest.hookimpl(trylast=True)  # once the tiers are marked
def pytest_collection_modifyitems(config, items):
    commit = config.getoption("share")
    if commit is None:
        return
    share = commit % NUM_SHARES
    config.hook.pytest_deselected(items=[x for x in items if find_share(x) != share])
    items[:] = [item for item in items if find_share(item) == share]
    items.sort(key=lambda item: shuffle_key(f"{commit} {item.nodeid}"))
    config.stash[START] = time.monotonic()


@pytest.hookimpl(tryfirst=True)  # before any fixture is set up
def pytest_runtest_setup(item):
    config = item.config
    if config.getoption("share") is None or config.getoption("whole_share"):
        return
    if time.monotonic() - config.stash[START] > BUDGET_SECONDS and not checks_a_transform(item):
        pytest.skip(OUT_OF_TIME)


def find_share(item):
    """Returns the number of a case's share, or None if it is in none."""
    if not item.get_closest_marker("release") or item.get_closest_marker("on_demand"):
        return None
    return int.from_bytes(shuffle_key(item.nodeid)) % NUM_SHARES


def checks_a_transform(item):
    """Tells whether a case is of one of the three transforms, and so runs whatever the time."""
    path = item.nodeid.partition("::")[0]
    return any(word in path for word in TRANSFORMS)
