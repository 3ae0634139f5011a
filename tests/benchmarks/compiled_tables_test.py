"""The manual's compile-only tables have the figures that `tools/compile_tables.sh` stored.

A failure shows the text that the page should have.
"""

import json
from pathlib import Path

import pytest

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[2]
LARGE_MODELS = "32 x 4096 on 2 x 32 H100s", "88 x 8192 on 2 x 32 H100s"


def read_results(script):
    return json.loads((ROOT / f"benchmarks/{script}.json").read_text(encoding="utf-8"))


def row(*cells):
    return f"| {' | '.join(cells)} |"


def step_ms(figures):
    if "kernel_ms" not in figures:
        return "-"
    return f"{figures['kernel_ms'] + figures['intra_node_ms']:,.0f}"


def step_costs():
    results = read_results("learners/step_costs")
    methods = [key.split(": ")[1] for key in results if key.startswith(LARGE_MODELS[0])]
    for method in methods:
        sizes = [results[f"{model}: {method}"] for model in LARGE_MODELS]
        yield row(
            method,
            " / ".join(f"{x['memory_gb']:.1f}" for x in sizes),
            " / ".join(step_ms(x) for x in sizes),
            " / ".join(f"{x['inter_node_mb']:,.0f}" for x in sizes),
        )


def overlap_on_h100():
    by_default = []
    for name, figures in read_results("learners/overlap_on_h100").items():
        if name.endswith("with a profile"):
            yield "{overlapped_matmuls} of {matmuls} matmuls".format(**figures)
        else:
            by_default.append(figures["overlapped_matmuls"])
    yield f"at most {max(by_default)} are"


def sharded_training():
    results = read_results("quantization/sharded_training")

    def ratios(job, method):
        ours, in_float = results[f"{job} {method}"], results[f"{job} float"]
        return [f"{ours[name] / in_float[name]:.2f}" for name in ("memory_gb", "sent_gb")]

    for job in "fsdp", "lora", "tensor", "experts":
        for axes in "auto", "explicit":
            name = f"8B: {job} {axes}"
            in_float = "{memory_gb:.1f} / {sent_gb:.1f}".format(**results[f"{name} float"])
            yield row(in_float, *(" / ".join(ratios(name, x)) for x in ("w4a8", "q4_0")))
    for method in "qwix", "straight_through":
        memory, traffic = ratios("8B: fsdp auto", method)
        yield f"{memory} times the memory and {traffic} times the traffic"
    yield f"{ratios('1B: tensor auto', 'w4a8')[1]} for tensor parallelism"
    yield f"{ratios('1B: experts auto', 'w4a8')[1]} for the mixture of experts"


def preset_memory(preset, digits):
    gigabytes = read_results("devices/preset_memory")[f"8 H100s: {preset}"]["memory_gb"]
    yield f" {gigabytes:.{digits}f} GB"


def gpu_benchmark():
    from gossamer.benchmarks._gpu import report  # a wheel has no benchmarks

    for line in report.format_tables(report.read(report.STORED)).splitlines():
        yield " ".join(line.replace("**", "").split())


@pytest.mark.parametrize(
    ("page", "list_phrases"),
    [
        ("experiments/learners.md", step_costs),
        ("experiments/slow_links.md", overlap_on_h100),
        ("experiments/quantization.md", sharded_training),
        ("experiments/performance.md", gpu_benchmark),
        ("papers/2108.12074.md", lambda: preset_memory("2108.12074-bac", digits=0)),
        ("hybrid.md", lambda: preset_memory("2110.11199-fixed-ring", digits=0)),
    ],
)
def test_the_page_has_the_stored_figures(page, list_phrases):
    words = (ROOT / "docs" / page).read_text(encoding="utf-8").replace("**", "").split()
    text = " ".join(words)
    phrases = list(list_phrases())
    assert phrases
    assert [phrase for phrase in phrases if phrase not in text] == []
