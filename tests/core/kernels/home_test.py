"""All kernels are in `core/kernels`, which has one chooser and defines no derivative."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.checkout, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
PACKAGES = "cli", "core", "language", "papers", "physics", "speech", "testing", "vision"


def find_files(pattern, folders=PACKAGES):
    """Lists the sources that match a regular expression."""
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    matches = (path for path in paths if re.search(pattern, path.read_text("utf-8"), re.M))
    return sorted(path.relative_to(ROOT).as_posix() for path in matches)


def test_only_the_kernels_of_accelerators_import_pallas():
    """Import-linter cannot tell the subpackages of jax apart."""
    found = find_files(r"^ *(from|import) jax\b.*\b(pallas|mosaic)\b|\bjax\.pallas\.")
    assert found == ["core/kernels/matmul/tpu.py", "core/kernels/mosaic.py"]


def test_only_the_kernels_of_cpus_call_foreign_functions():
    found = find_files(r"\bffi_call\(")
    assert found
    assert [name for name in found if not re.fullmatch(r"core/kernels/\w+/cpu\.py", name)] == []


def test_only_the_chooser_reads_where_a_program_runs():
    found = find_files(r"module_context|is_for_export", ["core/kernels"])
    assert found == ["core/kernels/choice.py"]


def test_kernels_define_no_derivatives():
    rules = r"(custom|lasting)_(jvp|vjp)|defjvp|primitive_(jvps|transposes)"
    assert find_files(rules, ["core/kernels"]) == []
