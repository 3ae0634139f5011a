"""The rule by which tools/released_tests.py chooses the tests of a release."""

import re
import runpy
from pathlib import Path

import pytest

FILES = {
    "__init__.pyi": "from . import core as core\nfrom .core.rings import ring as ring",
    "tests/conftest.py": "from gossamer.core import rings\ndef hidden(): return rings.internal()",
    "tests/helpers.py": "import gossamer\nRING = gossamer.ring(2)\nOTHER = gossamer.core.other",
    "tests/rings_test.py": """
import gossamer
from gossamer.core import gone, rings
from . import helpers
def test_listed(): gossamer.ring(2).size
def test_listed_by_its_module(): rings.ring(2)
def test_listed_in_a_helper(): helpers.RING
def test_unlisted(): gossamer.ring(gone.size)
def test_private_member(): gossamer.ring._cache
def test_unlisted_in_a_helper(): gossamer.ring(helpers.OTHER)
def test_unlisted_in_a_fixture(hidden): gossamer.ring(2)
def test_of_nothing(): pass
""",
}


@pytest.mark.checkout
def test_tests_are_chosen_that_reach_listed_names_alone(tmp_path):
    tool = runpy.run_path(str(Path(__file__).parents[2] / "tools" / "listed_tests.py"))
    (tmp_path / "tests").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    interface = tool["Interface"](tmp_path, {"gossamer": ["core", "ring"], "gossamer.core": []})
    source, number = tool["Tests"](tmp_path, interface).cut("tests.rings_test")
    chosen = re.findall(r"def test_(\w+)", source)
    assert (chosen, number) == (["listed", "listed_by_its_module", "listed_in_a_helper"], 3)
    assert "gone" not in source
