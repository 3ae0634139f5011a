"""The examples use only public names, so that a reader can copy them."""

from pathlib import Path

import pytest

from .public_names import is_public, list_names

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
EXAMPLES = sorted(ROOT.glob("examples/*.py"))


@pytest.mark.slow
@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_an_example_uses_only_public_names(path):
    names = list_names(path.read_text(encoding="utf-8"))
    assert names
    assert [name for name in names if not is_public(name)] == []


def test_private_names_are_found():
    source = """
import gossamer
from gossamer.core import processes
from gossamer.core.files import whole_file
processes.join, processes.largest, gossamer.topology.ring, gossamer.speech.runtime
"""
    assert [name for name in list_names(source) if not is_public(name)] == [
        "gossamer.core.files.whole_file",
        "gossamer.core.processes.largest",
        "gossamer.speech.runtime",
    ]
