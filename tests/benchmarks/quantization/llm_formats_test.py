"""The benchmark reads llama.cpp's output, and has stored results for all that it reports."""

import json
import re
from pathlib import Path

import pytest

from gossamer.benchmarks._harness import gguf_methods, llama_cpp_programs

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[3]
# In the layout of `llama-perplexity --kl-divergence`, for chunks with divergences of 0.1 and 0.3.
PRINTED = """
chunk     PPL     ln(PPL(Q)/PPL(base))     KL Divergence     Δp RMS     Same top p
   1   45.1 ±  9.8   -0.05 ± 0.03   0.10000 ± 0.005   6.1 ± 0.5 %   80.0 ± 2.5 %
   2   47.3 ±  7.1    0.02 ± 0.02   0.20000 ± 0.004   6.0 ± 0.4 %   81.0 ± 1.7 %

Mean    KLD:   0.200000 ±   0.004000
"""


def test_running_means_become_the_divergences_of_chunks():
    assert llama_cpp_programs.parse_divergences(PRINTED) == pytest.approx([0.1, 0.3])
    with pytest.raises(ValueError, match="printed no divergences"):
        llama_cpp_programs.parse_divergences("failed to open the logits")


def test_the_manual_shows_the_stored_results():
    stored = json.loads((ROOT / "benchmarks/quantization/llm_formats.json").read_text())
    page = (ROOT / "docs/experiments/quantization.md").read_text(encoding="utf-8")
    without_errors = re.sub(r"\*\*|±[\d.]+", "", page)
    for name in gguf_methods.REPORTED["test"]:
        result = stored[f"gpt2, test: {name}"]
        means = [f"{sum(result[text]) / len(result[text]):.3f}" for text in gguf_methods.TEXTS]
        assert f"| {result['MB']} | {' | '.join(means)} |" in without_errors, name


def test_the_examples_calibrate_with_the_reported_amount_of_text():
    _, name = gguf_methods.REPORTED["test"][0].split(", ")
    reported, llama = gguf_methods.CALIBRATIONS[name], gguf_methods.llama
    assert reported.num_tokens == llama.CALIBRATION_TOKENS
    assert reported.length == llama.CALIBRATION_LENGTH
