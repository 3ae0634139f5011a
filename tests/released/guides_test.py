"""The Python blocks of the last release's docs run today, after the changelog's upgrade steps.

tools/released_guides.py archives them. Each page runs in a new process, under ``-W error``.
"""

import contextlib
import os
import re
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from gossamer.core.models import hub

with tarfile.open(Path(__file__).with_name("guides.tar.xz")) as archive:
    SCRIPTS = {member.name: archive.extractfile(member).read().decode() for member in archive}

_STATED_FEATURES = {
    'speech.open_data("prompts")': 'speech.open_data("prompts", features=speech.Features())'
}
UPGRADE_STEPS = {"docs/hybrid.md": _STATED_FEATURES, "docs/rnnt.md": _STATED_FEATURES}
"""For each page, the text that the changelog tells users to replace, and its replacement."""

IN_CI = "docs/gossip.md", "docs/training.md"
WARNING_FILTERS = (
    *("-W", "error"),
    # The test suite's own filters; pyproject.toml has their reasons.
    *("-W", "ignore:Error reading persistent compilation cache entry"),
    *("-W", "ignore:jax.sharding.SingleDeviceSharding is deprecated"),
)
# These would send the scripts to a cluster, or change their length.
SETTINGS_OF_SCRIPTS = ("CLUSTER", "MAX_WORKERS", "NUM_STEPS", "SAVE_SECONDS")


def with_tier(page):
    return pytest.param(page, marks=pytest.mark.slow if page in IN_CI else pytest.mark.release)


def upgrade(page):
    script = SCRIPTS[page]
    for old, new in UPGRADE_STEPS.get(page, {}).items():
        assert old in script
        script = script.replace(old, new)
    return script


def test_the_pages_named_here_are_archived():
    assert {*IN_CI, *UPGRADE_STEPS} <= set(SCRIPTS)


@pytest.mark.parametrize("page", [*map(with_tier, SCRIPTS)])
def test_a_page_runs_without_a_warning(page, tmp_path, monkeypatch, needs_hub, request):
    script = upgrade(page)
    for model in re.findall(r'"((?:openai|distilbert)/[\w.-]+)"', script):
        with needs_hub():
            hub.download(model, "model.safetensors")
    for variable in SETTINGS_OF_SCRIPTS:
        monkeypatch.delenv(variable, raising=False)
    (tmp_path / "script.py").write_text(script, encoding="utf-8")
    runner = ["-m", "pytest", *WARNING_FILTERS] if "def test_" in script else []
    command = [sys.executable, *WARNING_FILTERS, *runner, "script.py"]

    has_peers = "gossamer.join(" in script
    with request.getfixturevalue("ray_head")() if has_peers else contextlib.nullcontext():
        # The release tested its guides on eight devices.
        environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "8"}
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=1500
        )
    assert done.returncode == 0, done.stdout + done.stderr
