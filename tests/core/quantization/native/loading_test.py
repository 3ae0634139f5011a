"""A library that is broken, stale or made for a newer jaxlib costs one warning, no more."""

import os
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import jaxlib
import pytest

from gossamer.core.quantization.native import library
from gossamer.speech.corpora.corpus import PROMPTS

FOLDER, ROOT = Path(library.__file__).parent, Path(__file__).parents[4]
INCLUDE = Path(jaxlib.__file__).parent / "include"
pytestmark = pytest.mark.skipif(library.load() is None, reason="no C++ compiler was there")

ELSEWHERE = """
import sys
from gossamer.core.quantization.native import library
library.__file__ = sys.argv[1]
"""
TRANSCRIBE = """
from gossamer.cli.main import main
sys.exit(main(["transcribe", "--pretrained", "hybrid", sys.argv[2]]))
"""
MULTIPLY = """
import jax.numpy as jnp
from gossamer.core.quantization import Policy, max_abs, quantize
from gossamer.core.quantization.native import calls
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
HANDLER(run_product) HANDLER(run_lstm_forward) HANDLER(run_lstm_backward)
HANDLER(run_attention)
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


@pytest.mark.parametrize("file", ["_plain.so", "calls.h"])
def test_numpy_stands_in_for_a_broken_or_stale_library(copy, file):
    (copy / file).write_text("changed")
    done = run(copy, TRANSCRIBE, PROMPTS / "auth-thankyou.flac")
    assert done.stdout == "thank you\n"
    assert done.stderr.count("\n") == 1


def test_xla_stands_in_for_handlers_of_a_newer_jaxlib(copy, tmp_path):
    (tmp_path / "newer.cpp").write_text(NEWER_HANDLERS)
    stamp = [f'-DSOURCES="{library._digest_sources()}"', '-DRECIPE=""', FOLDER / "stamp.cpp"]
    options = ["-std=c++17", "-shared", "-fPIC", f"-I{INCLUDE}", "-o", copy / "_calls.so"]
    subprocess.run(["c++", *options, *stamp, tmp_path / "newer.cpp"], check=True)
    done = run(copy, MULTIPLY)
    assert (done.stdout, "jaxlib refuses it" in done.stderr) == ("16.0\n", True)


@pytest.mark.checkout
def test_the_build_takes_the_oldest_headers_and_replaces_what_is_stale(tmp_path, monkeypatch):
    backend = runpy.run_path(str(ROOT / "tools/build_backend.py"))["digest"].__globals__
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    (oldest,) = re.findall(r"\bjax>=([\d.]+)", " ".join(needed))
    assert backend["HEADERS"][0].startswith(f"jaxlib=={oldest};")

    compiler = tmp_path / "compiler"  # which writes its options, and notes its target
    compiler.write_text('#!/bin/sh\nfor last; do :; done\necho "$@" >"$last"; echo "$last" >>log')
    compiler.chmod(0o755)
    header = tmp_path / "jaxlib/include/xla/ffi/api/c_api.h"
    header.parent.mkdir(parents=True)
    (tmp_path / "native").mkdir()
    backend |= {"COMPILER": os.fspath(compiler), "FOLDER": Path("native"), "SETS": {}}
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(jaxlib.__spec__, "origin", os.fspath(tmp_path / "jaxlib/__init__.py"))

    def build(changed=None):
        Path("log").write_text("")
        if changed is not None:
            changed.write_text("changed")
            os.utime(changed, (0, 0))  # as pip unpacks it
        backend["compile_products"]()
        return sorted(Path(line).name.split(".")[0] for line in Path("log").read_text().split())

    assert build() == ["_calls", "_plain"]
    assert build() == []
    assert build(header) == ["_calls"]
    assert build(Path("native/lstm.cpp")) == ["_calls", "_plain"]
