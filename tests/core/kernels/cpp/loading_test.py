"""Kernels that are absent, broken, stale or made for another machine cost one warning, no more."""

import shutil
import subprocess
import sys
import threading
from pathlib import Path

import jax
import jaxlib
import pytest

from gossamer.core.kernels.cpp import calls, library
from gossamer.speech.corpora.corpus import PROMPTS

FOLDER = Path(library.__file__).parent
INCLUDE = Path(jaxlib.__file__).parent / "include"
pytestmark = pytest.mark.skipif(library.load() is None, reason="no C++ compiler was there")

ELSEWHERE = """
import sys
from gossamer.core.kernels.cpp import library
library.__file__ = sys.argv[1]
"""
TRANSCRIBE = """
from gossamer.cli.main import main
sys.exit(main(["transcribe", "--model", "hybrid", sys.argv[2]]))
"""
MULTIPLY = """
import jax.numpy as jnp
from gossamer.core.quantization import Policy, max_abs, quantize
from gossamer.core.kernels.cpp import calls
assert not calls.register()
params, x = {"kernel": jnp.ones((16, 4))}, jnp.ones((2, 16))
network = quantize(lambda params, x: x @ params["kernel"], Policy(((".*", max_abs(4)),)))
clips = network.init(params, x)
print(round(float(network.apply(network.deploy(params, clips, x), clips, x).mean()), 3))
"""
NEWER_HANDLERS = """
#include "xla/ffi/api/c_api.h"
static XLA_FFI_Error* describe(XLA_FFI_CallFrame* frame) {
  auto* asked = reinterpret_cast<XLA_FFI_Metadata_Extension*>(frame->extension_start);
  asked->metadata->api_version = {XLA_FFI_Api_Version_STRUCT_SIZE, nullptr, 0, 999};
  return nullptr;
}
#define HANDLER(name) extern "C" auto name(XLA_FFI_CallFrame* frame) { return describe(frame); }
HANDLER(run_product) HANDLER(run_lstm_forward) HANDLER(run_lstm_backward) HANDLER(run_layer_norm)
HANDLER(run_attention) HANDLER(run_convolution) HANDLER(run_depthwise) HANDLER(run_sweep)
extern "C" void use() {}
"""


@pytest.fixture
def copy(tmp_path):
    return Path(shutil.copytree(FOLDER.parent, tmp_path / "kernels"))


def run(folder, code, *words, warning="a native kernel cannot be used"):
    command = [sys.executable, "-c", ELSEWHERE + code, folder / "cpp/library.py", *words]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count(warning) == 1
    return done


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("file", ["_plain.so", "cpp/calls.h"])
def test_numpy_stands_in_for_a_broken_or_stale_library(copy, file):
    (copy / file).write_text("changed")
    done = run(copy, TRANSCRIBE, PROMPTS / "auth-thankyou.flac")
    assert done.stdout == "thank you\n"
    assert done.stderr.count("\n") == 1


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("code", "printed"), [(TRANSCRIBE, "thank you\n"), (MULTIPLY, "16.0\n")], ids=["numpy", "jax"]
)
def test_an_installation_without_kernels_says_so_once(copy, code, printed):
    for path in copy.glob("*.so"):
        path.unlink()
    done = run(copy, code, PROMPTS / "auth-thankyou.flac", warning="without its native kernels")
    assert done.stdout == printed
    assert "GossamerUserWarning" not in done.stderr  # which `-W error` would raise


def test_an_accelerator_does_not_miss_the_kernels(tmp_path, monkeypatch):
    monkeypatch.setattr(library, "__file__", str(tmp_path / "cpp/library.py"))
    monkeypatch.setattr(library, "load", None)  # which would warn
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    assert not calls.register.__wrapped__()


def test_kernels_for_another_processor_are_named(copy, monkeypatch):
    plain = library.load("plain")
    foreign = next(name for name in library.SETS if not plain.runs(name.encode()))
    if not any(plain.runs(name.encode()) for name in library.SETS[:-1]):
        pytest.skip("this processor has none of the sets")
    for name in library.SETS[:-1]:
        (copy / f"_{name}.so").unlink(missing_ok=True)
    (copy / f"_{foreign}.so").touch()
    monkeypatch.setattr(library, "__file__", str(copy / "cpp/library.py"))
    monkeypatch.setattr(library, "HAS_WARNED", threading.Event())
    with pytest.warns(UserWarning, match="compiled for another processor"):
        assert Path(library.load.__wrapped__()._name).name == "_plain.so"


@pytest.mark.release
def test_xla_stands_in_for_handlers_of_a_newer_jaxlib(copy, tmp_path):
    (tmp_path / "newer.cpp").write_text(NEWER_HANDLERS)
    stamp = [f'-DSOURCES="{library._digest_sources()}"', '-DRECIPE=""', FOLDER / "stamp.cpp"]
    options = ["-std=c++17", "-shared", "-fPIC", f"-I{INCLUDE}", "-o", copy / "_calls.so"]
    subprocess.run(["c++", *options, *stamp, tmp_path / "newer.cpp"], check=True)
    done = run(copy, MULTIPLY)
    assert (done.stdout, "jaxlib refuses it" in done.stderr) == ("16.0\n", True)
