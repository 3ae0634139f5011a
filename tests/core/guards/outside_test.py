"""Each switch keeps a report from a stand-in on this machine, which gets it without the switch."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest

from gossamer.core.guards import outside

ROOT = Path(__file__).parents[3]

DOWNLOAD = """
import contextlib, sys
import huggingface_hub.constants  # as a program may have, before gossamer sets anything
from gossamer.core.models import hub
with contextlib.suppress(ValueError):  # the stand-in has no contents for hf_xet
    hub.download("lab/model", "weights")
"""
# It prints the switch as it is when it is imported, and ends the program.
STAND_IN = "import os; print(os.environ.get({!r}), flush=True); os._exit(0)"


def run_as_a_new_user(code, **variables):
    """The output of a program in whose environment no switch is set."""
    switches = {*outside.SWITCHES, "DISABLE_TELEMETRY", "DO_NOT_TRACK", "HF_HUB_DISABLE_XET"}
    environment = {name: value for name, value in os.environ.items() if name not in switches}
    command = [sys.executable, "-c", code]
    return subprocess.check_output(command, env=environment | variables, text=True, timeout=120)


@pytest.mark.sampled(0, 1)
@pytest.mark.slow
@pytest.mark.parametrize(("switch", "reports"), [("", []), ("0", ["agent-harnesses", "telemetry"])])
def test_a_download_is_not_reported(switch, reports, mock_hub, tmp_path):
    mock_hub.publish("lab/model", "a" * 40, {"weights": b"content"})
    mock_hub.has_xet = True
    run_as_a_new_user(
        DOWNLOAD,
        HF_ENDPOINT=f"http://127.0.0.1:{mock_hub.server_port}",
        HF_HOME=str(tmp_path / "home"),
        HF_HUB_DISABLE_TELEMETRY=switch,
    )
    assert any("/reconstructions/" in path for path in mock_hub.requests), "hf_xet has run"
    asked = {path.rpartition("/")[2] for path in mock_hub.requests}
    assert sorted(asked & {"agent-harnesses", "telemetry"}) == reports


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("package", "switch", "code"),
    [
        (
            "onnxruntime",
            "ORT_DISABLE_TELEMETRY",
            "from gossamer.speech.runtime.transcriber import networks\n"
            "networks.Network('model.onnx')",
        ),
        (
            "onnxruntime",
            "ORT_DISABLE_TELEMETRY",
            "from gossamer.standalone import _comparison;_comparison.import_onnx_runtime()",
        ),
        (
            "torch",  # which is imported before transformers
            "DISABLE_SAFETENSORS_CONVERSION",
            "from gossamer.core.models import _onnx_export; _onnx_export.export('', '', '', '')",
        ),
    ],
    ids=["exported recognizer", "quantize", "export from PyTorch"],
)
def test_a_package_finds_its_switch_set(package, switch, code, tmp_path):
    (tmp_path / f"{package}.py").write_text(STAND_IN.format(switch))
    assert run_as_a_new_user(code, PYTHONPATH=str(tmp_path)) == "1\n"


@pytest.mark.slow
def test_preparing_data_asks_no_bucket(tmp_path, monkeypatch):
    """tensorflow-datasets can look for each new data set at Google; a release has, by default."""
    from tensorflow_datasets.core.utils import gcs_utils

    from gossamer.core.files import data_folder

    from ..files.record_builder import RecordBuilder

    def prepare(name):
        def generate(split, skipped):
            return [{"number": 1}]

        data_folder.prepare(lambda: RecordBuilder(name, {"number": np.int64}, generate, tmp_path))

    asked = []
    monkeypatch.setattr(gcs_utils, "exists", asked.append)
    prepare("texts")
    assert asked == []
    monkeypatch.setattr(gcs_utils, "_is_gcs_disabled", False)
    prepare("others")
    assert asked, "the stand-in sees what would be asked"


@pytest.mark.checkout
def test_the_extra_admits_the_versions_of_ray_that_were_read():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["optional-dependencies"]["ray"] == [f"ray=={x}" for x in outside.RAY_VERSIONS]


@pytest.mark.slow
@pytest.mark.checkout
def test_the_manual_names_each_switch_and_no_other_module_does():
    names = [*outside.SWITCHES, *(name for name in outside.ray_switches() if name != "HOME")]
    manual = (ROOT / "docs/network.md").read_text(encoding="utf-8")
    assert [name for name in names if name not in manual] == []
    folders = "benchmarks", "cli", "core", "language", "physics", "speech", "standalone", "vision"
    sources = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    quoted = re.compile('"(' + "|".join(names) + ')"')
    assert [x.name for x in sources if quoted.search(x.read_text("utf-8"))] == ["outside.py"]
