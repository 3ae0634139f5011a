"""The experiments make the calls that users make, so that users can copy them."""

import pkgutil
import runpy
from pathlib import Path

import pytest

from ..public_names import is_public, list_names

pytestmark = [pytest.mark.checkout, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
SOURCES = sorted(path.relative_to(ROOT) for path in (ROOT / "papers").rglob("*.py"))


@pytest.fixture(scope="module")
def public_names():
    """The name in the API reference of each definition, by the definition's own path."""
    names = runpy.run_path(str(ROOT / "docs/api_pages/names.py"))
    offered = names["shortest_names"](names["read_modules"](ROOT))
    return {member.path: name for name, member in offered.items()}


def list_private_names(source, package):
    names = list_names(source, package)
    return [x for x in names if not x.startswith("gossamer.papers") and not is_public(x)]


def find_replacements(source, package, public_names):
    """Returns the public name of each function or class that a source reaches by a private one."""
    found = {}
    for name in list_private_names(source, package):
        member = pkgutil.resolve_name(name)
        path = f"{getattr(member, '__module__', '')}.{getattr(member, '__qualname__', '')}"
        if public_names.get(path, name) != name:
            found[name] = public_names[path]
    return found


def read(path):
    return (ROOT / path).read_text(encoding="utf-8"), ".".join(["gossamer", *path.parent.parts])


@pytest.mark.release
def test_no_experiment_uses_a_private_name_for_something_public(public_names):
    found = {str(path): find_replacements(*read(path), public_names) for path in SOURCES}
    assert {path: names for path, names in found.items() if names} == {}


def test_the_experiments_need_nothing_private_of_speech():
    names = [name for path in SOURCES for name in list_private_names(*read(path))]
    assert [name for name in names if name.startswith("gossamer.speech")] == []


@pytest.mark.release
def test_a_private_name_is_found_however_it_is_imported(public_names):
    source = """
from ... import speech
from ...core.files import whole_file
from ...speech.networks.transducer import Transducer
from ...speech.training import label_noise
speech.batches, label_noise.nbest_smooth, whole_file.write_text
"""
    assert find_replacements(source, "gossamer.papers.recognizers", public_names) == {
        "gossamer.speech.networks.transducer.Transducer": "gossamer.speech.Transducer",
        "gossamer.speech.training.label_noise.nbest_smooth": "gossamer.speech.nbest_smooth",
    }
