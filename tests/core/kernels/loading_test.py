"""A library that is broken, stale or made for a newer jaxlib costs one warning, no more."""

import shutil
import subprocess
import sys
from pathlib import Path

import jaxlib
import pytest

from gossamer.core.kernels import library
from gossamer.speech.corpora.corpus import PROMPTS

FOLDER = Path(library.__file__).parent
INCLUDE = Path(jaxlib.__file__).parent / "include"
pytestmark = pytest.mark.skipif(library.load() is None, reason="no C++ compiler was there")

ELSEWHERE = """
import sys
from gossamer.core.kernels import library
library.__file__ = sys.argv[1]
"""
TRANSCRIBE = """
from gossamer.cli.main import main
sys.exit(main(["transcribe", "--model", "hybrid", sys.argv[2]]))
"""
MULTIPLY = """
import jax.numpy as jnp
from gossamer.core.quantization import Policy, max_abs, quantize
from gossamer.core.kernels import calls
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
    return Path(shutil.copytree(FOLDER, tmp_path / "native"))


def run(folder, code, *words):
    command = [sys.executable, "-c", ELSEWHERE + code, folder / "library.py", *words]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("a native kernel cannot be used") == 1
    return done


@pytest.mark.slow
@pytest.mark.parametrize("file", ["_plain.so", "calls.h"])
def test_numpy_stands_in_for_a_broken_or_stale_library(copy, file):
    (copy / file).write_text("changed")
    done = run(copy, TRANSCRIBE, PROMPTS / "auth-thankyou.flac")
    assert done.stdout == "thank you\n"
    assert done.stderr.count("\n") == 1


@pytest.mark.release
def test_xla_stands_in_for_handlers_of_a_newer_jaxlib(copy, tmp_path):
    (tmp_path / "newer.cpp").write_text(NEWER_HANDLERS)
    stamp = [f'-DSOURCES="{library._digest_sources()}"', '-DRECIPE=""', FOLDER / "stamp.cpp"]
    options = ["-std=c++17", "-shared", "-fPIC", f"-I{INCLUDE}", "-o", copy / "_calls.so"]
    subprocess.run(["c++", *options, *stamp, tmp_path / "newer.cpp"], check=True)
    done = run(copy, MULTIPLY)
    assert (done.stdout, "jaxlib refuses it" in done.stderr) == ("16.0\n", True)
