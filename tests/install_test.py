"""The installer of the make targets uses pip's index, and a trainer installs beside us."""

import re
import runpy
import subprocess
import sys
import venv
from pathlib import Path

import pytest

pytestmark = pytest.mark.checkout


@pytest.mark.release
def test_uv_is_told_what_configures_pip(tmp_path, monkeypatch):
    install = runpy.run_path(str(Path(__file__).parents[1] / "tools/install.py"))
    settings = "index-url = https://one.test/simple\nconstraint = a.txt\n  b.txt\ntimeout = 9\n"
    (tmp_path / "pip.conf").write_text(f"[global]\n{settings}")
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    monkeypatch.delenv("PIP_INDEX_URL", raising=False)
    monkeypatch.delitem(sys.modules, "distutils", raising=False)  # setuptools would warn of it
    options = install["configured"](install["find_pip"]())
    assert set(options) >= {
        "--index-url=https://one.test/simple",
        "--constraint=a.txt",
        "--constraint=b.txt",
    }
    assert not [option for option in options if "timeout" in option]
    monkeypatch.setenv("PIP_INDEX_URL", "https://two.test/simple")
    options = install["configured"](install["find_pip"]())
    assert "--index-url=https://two.test/simple" in options
    assert "--index-url=https://one.test/simple" not in options


@pytest.mark.release
@pytest.mark.on_demand
@pytest.mark.timeout(1800)
def test_the_guides_order_installs_tunix_beside_us(tmp_path):
    root = Path(__file__).parents[1]
    guide = (root / "docs/trainers.md").read_text()
    packages = re.search(r"pip install (google-tunix).*\n +pip install (\S+)", guide).groups()
    subprocess.run(["git", "clone", "--quiet", root, tmp_path / "clone"], check=True)
    venv.create(tmp_path / "venv")
    python = tmp_path / "venv/bin/python"
    for package in packages:
        subprocess.run([python, "tools/install.py", package], cwd=tmp_path / "clone", check=True)
    program = "import gossamer, tunix; gossamer.diloco(1e-3), tunix.PeftTrainer"
    subprocess.run([python, "-c", program], cwd=tmp_path, check=True)
