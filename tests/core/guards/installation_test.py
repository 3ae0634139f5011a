"""Installations are imitated by folders of metadata and empty modules; no plugin is loaded."""

import subprocess
import sys
import types

import pytest

from gossamer.core.guards import installation


@pytest.fixture
def install(tmp_path, monkeypatch):
    """``install(name=version)`` adds packages to a jax 0.12.1, and hides the machine's plugins."""
    monkeypatch.delenv("JAX_PLATFORMS", raising=False)
    monkeypatch.delitem(sys.modules, "IPython", raising=False)
    monkeypatch.setattr(installation, "find_spec", lambda name: (tmp_path / name).exists())

    def install(**versions):
        for name, version in ({"jax": "0.12.1", "jaxlib": "0.12.1"} | versions).items():
            about = tmp_path / f"{name}-{version}.dist-info"
            about.mkdir()
            needs = 'Requires-Dist: libtpu==0.0.53.*; extra == "tpu"\n' if name == "jax" else ""
            (about / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n{needs}")
            (tmp_path / name).mkdir()
        monkeypatch.syspath_prepend(tmp_path)

    return install


@pytest.mark.parametrize(
    ("versions", "remedy"),
    [
        ({"jax_cuda12_plugin": "0.7.2"}, 'pip install "jax[cuda12]==0.12.1"'),
        ({"jax_cuda13_plugin": "0.12.2"}, 'pip install "jax[cuda13]==0.12.1"'),
        ({"jax_cuda12_plugin": "0.12.1", "jax_cuda12_pjrt": "0.7.2"}, "jax-cuda12-pjrt 0.7.2"),
        ({"jax_cuda12_plugin": "0.7.2", "jax_cuda13_plugin": "0.12.1"}, "-y jax-cuda12-plugin"),
        ({"jax_cuda12_plugin": "0.12.1", "jax_cuda13_plugin": "0.7.2"}, "-y jax-cuda13-plugin"),
        ({"libtpu": "0.0.21.1"}, 'pip install "jax[tpu]==0.12.1"'),
    ],
)
def test_a_plugin_that_does_not_fit_gets_one_remedy(versions, remedy, install, monkeypatch):
    install(**versions)
    (fault,) = installation.find_faults()
    assert remedy in fault
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    assert installation.find_faults() == []


@pytest.mark.parametrize(
    "versions",
    [{}, {"jax_cuda12_plugin": "0.12.1.dev7"}, {"libtpu": "0.0.53.1"}, {"libtpu": "0.0.100"}],
)
def test_what_fits_passes(versions, install):
    install(**versions)
    assert installation.find_faults() == []


def test_a_notebook_that_runs_a_replaced_module_must_restart(install, monkeypatch):
    monkeypatch.setitem(sys.modules, "IPython", types.ModuleType("IPython"))
    assert installation.find_faults() == []
    install(jax="99.0.0")
    (fault,) = installation.find_faults()
    assert "99.0.0 is installed now; restart" in fault


def test_the_import_warns_once(install, tmp_path):
    install(jax_cuda12_plugin="0.7.2")
    command = [sys.executable, "-c", "import gossamer.physics, gossamer.core"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert run.stderr.count("pip install") == 1
