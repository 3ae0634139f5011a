"""The README's figures are those of the stored results.

Each test computes a figure from a stored file, and looks for it with a word or two around it.
"""

import json
import re
import tarfile
from pathlib import Path

import numpy as np
import pytest

from gossamer.papers import catalog
from gossamer.papers.learners import batch_sweep_trials

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
README_LINES = (ROOT / "README.md").read_text(encoding="utf-8").splitlines()
README = " ".join(README_LINES).replace("**", "")


def read_json(path):
    return json.loads((ROOT / path).read_text(encoding="utf-8"))


def select(results, pattern):
    """Returns the results whose keys match a pattern; there must be some."""
    found = [value for key, value in results.items() if re.search(pattern, key)]
    assert found, pattern
    return found


def assert_says(text, *phrases):
    """Checks that each phrase is in the text, and not just as a part of a longer number."""
    missing = [x for x in phrases if not re.search(rf"(?<![\d.-]){re.escape(x)}(?!\.?\d)", text)]
    assert not missing


@pytest.mark.parametrize("text", ["10.5% above", "-0.5% above", "0.55% above"])
def test_a_part_of_another_number_does_not_count(text):
    with pytest.raises(AssertionError):
        assert_says(text, "0.5")


def read_paper(number):
    return read_json(f"docs/papers/results/{number}.json")["results"]


def estimate(number, words):
    """Returns the estimate of the only claim of a paper that has these words."""
    claims = catalog.find(number).load().judge(read_paper(number))
    (claim,) = [x for x in claims if words in x.text]
    return claim.estimate


def with_interval(found, unit, digits=1):
    return f"{found.value:.{digits}f}{unit} ({found.low:.{digits}f} to {found.high:.{digits}f})"


def our_figure(number, quantity):
    """Returns the first number of a row in the table at the top of a paper's page."""
    rows = catalog.find(number).load().compare(read_paper(number))
    (row,) = [x for x in rows if x.quantity == quantity]
    return float(re.match(r"[\d.]+", row.ours)[0])


def four_bit_lstms(number):
    return [
        f"{our_figure(number, 'RNN-T: WER in float'):.0f}% WER",
        with_interval(estimate(number, "first layer in float"), " points"),
        f"without retraining {estimate(number, 'makes an RNN-T').value:.1f}",
    ]


def four_bit_fusion(number):
    scores = read_paper(number)["scores"]
    return [
        f"{estimate(number, 'keeps most of the gain').value:.1f} points",
        with_interval(estimate(number, "nearly as accurate"), " points"),
        f"float's {np.sum(scores['float']) / np.sum(scores['words']):.0%}",
        f"{our_figure(number, "Share of float's reduction"):.0f}% of what float",
        "frozen encoder",
    ]


def length_perturbation(number):
    claims = catalog.find(number).load().judge(read_paper(number))
    assert {claim.verdict for claim in claims} == {"not shown"}
    gain = with_interval(estimate(number, "Length perturbation lowers"), "%")
    return [f"WER of {our_figure(number, 'Baseline WER'):.0f}%", gain]


def span_of(values, digits):
    return f"{min(values):.{digits}f} to {max(values):.{digits}f}"


def exposure_bias(number):
    assert estimate(number, "SwitchOut reduces").value > 60
    assert estimate(number, "So does scheduled sampling").value > 60
    rises = [-estimate(number, f"{x} lowers").value for x in ("SwitchOut", "Scheduled sampling")]
    return ["over 60%", f"WER of {our_figure(number, 'Baseline WER'):.0f}%", span_of(rises, 1)]


def at_the_papers_batch(*schemes):
    """Returns the results of synchronous SGD and of a scheme at each rate, on the first split."""
    records = batch_sweep_trials.read(ROOT / "docs/papers/results/batch_sweep")
    return [
        [records[512, name, rate, 0]["result"] for name in ("synchronous", scheme)]
        for scheme in schemes
        for rate in batch_sweep_trials.RATES
    ]


def decentralized_sgd(number):
    assert any(x["converged"] > y["converged"] for x, y in at_the_papers_batch("random pairs"))
    mlp, cnn, lstm = (estimate(number, x).value for x in ("An MLP", "CNNs", "LSTMs"))
    return [f"{mlp:.0f}% higher", f"CNN needs a {-cnn:.0f}% lower", f"DBLSTM a {-lstm:.0f}% lower"]


def asynchronous_training(number):
    results = read_paper(number)
    per_epoch = [estimate(number, f"{n} workers, delay-by-one").value for n in (16, 32, 64)]
    losses = {x: np.sum(runs["equally fast"]["loss"]) for x, runs in results["clocks"].items()}
    by_time = [
        100 * (losses["delay-by-one"] / losses[f"{x} ring"] - 1) for x in ("fixed", "random")
    ]

    def total_loss(arm):
        return np.sum(results["lockstep"][arm]["loss"])

    # Synchronous SGD depends on the whole batch only, however many workers share it.
    deficits = [
        100 * (total_loss(arm) / total_loss(f"synchronous, 16 workers, {match[2]}") - 1)
        for arm in results["lockstep"]
        if (match := re.fullmatch(r"(\w+ ring|delay-by-one), \d+ workers, (batch \d+)", arm))
    ]
    pairs = at_the_papers_batch("fixed ring", "random ring", "delay-by-one")
    assert all(control["converged"] for control, gossip in pairs if gossip["converged"])
    in_sweep = [100 * (y["mean"] / x["mean"] - 1) for x, y in pairs if y["converged"]]
    return [
        f"{span_of(in_sweep, 0)}% above it or fail",
        *(f"{results['slowdowns'][x][1]:.1f} times" for x in ("random ring", "delay-by-one")),
        f"{span_of(per_epoch, 1)}% below",
        f"{span_of(by_time, 0)}% above the rings' at equal time",
        f"{span_of(deficits, 0)}% above synchronous",
    ]


def scalecom(number):
    mlp = estimate(number, "ratio of 65 costs no significant accuracy with 8 replicas").value
    with tarfile.open(ROOT / "benchmarks/vision/large_batches.tar.gz") as archive:
        percents = {
            member.name: 100 * json.load(archive.extractfile(member))["accuracy"]
            for member in archive
            if re.fullmatch(r"cifar-study/.*/result.json", member.name)
        }

    def loss(method, batch):
        dense, sparse = (select(percents, f"-{x}-b{batch}-") for x in ("ssgd", method))
        return np.mean(dense) - np.mean(sparse)

    return [
        f"{mlp:.1f} points",
        f"loses {loss('clt_k_65_all', 1):.1f} points, or {loss('clt_k_65', 1):.1f} if small",
        f"{loss('scalecom_65_all', 8):.1f} with the low-pass filter",
        f"{loss('clt_k_65_all', 8):.0f} without",
    ]


def span_attribution(number):
    assert estimate(number, "TracIn++ beats TracIn").high < 0
    assert estimate(number, "TracIn++ beats influence").high < 0
    methods = read_paper(number)["methods"]
    words = {"TracInF": "correlation of", "TracIn++": "TracIn++ with", "chance": "scores reach"}
    return [f"{x} {np.mean(methods[name]['faithfulness']):.2f}" for name, x in words.items()]


def excitons(number):
    bright, higher = (estimate(number, x).value for x in ("optically active", "the continuum"))
    return [f"up to {bright:.0f}%", f"at most {higher:.0f}%"]


def magnets(number):
    return [f"below {estimate(number, 'published 2H couplings').value:.0f} K"]


PHRASES = {
    "2108.12074": four_bit_lstms,
    "2206.07882": four_bit_fusion,
    "2203.15176": length_perturbation,
    "2108.10803": exposure_bias,
    "2112.01433": decentralized_sgd,
    "2110.11199": asynchronous_training,
    "2104.11125": scalecom,
    "2106.04753": span_attribution,
    "2302.11373": excitons,
    "2104.07937": magnets,
}


@pytest.mark.parametrize("number", [paper.number for paper in catalog.PAPERS])
def test_a_row_of_the_table_of_papers(number):
    (row,) = [x for x in README_LINES if x.startswith("|") and f"papers/{number}.md" in x]
    assert_says(row, *PHRASES[number](number))


def loss_above_adamw(results, task, steps, diloco):
    """Returns how many percent the test loss of a `diloco` run is above dense AdamW's."""
    (dense,) = select(results, rf": {task}, dense_adamw, .*, {steps} steps, seed 1, test$")
    (ours,) = select(results, rf": {task}, diloco, .*, {steps} steps, seed 1, {diloco}, test$")
    return 100 * (ours / dense - 1)


def test_long_runs():
    results = read_json("benchmarks/learners/long_runs.json")
    tasks = "tiny", "mixer", "lstm"
    gaps = [loss_above_adamw(results, task, 14_000, "rounds of 140") for task in tasks]
    on_16_nodes = loss_above_adamw(results, "tiny", 2800, "16 nodes, rounds of 140")
    assert_says(README, f"{min(gaps):.1f} to {max(gaps):.1f}%", f"{on_16_nodes:.0f}%")


def test_the_loss_of_quantization_aware_training():
    results = read_json("benchmarks/quantization/low_bit_pretraining.json")
    losses = {x: np.mean(select(results, f": {x}; .*; test;")) for x in ("float", "w4a8")}
    assert_says(README, f"{losses['w4a8'] / losses['float'] - 1:.1%} above float")


def test_time_to_loss():
    results = read_json("benchmarks/learners/time_to_loss.json")
    (dense_losses,) = select(results, ": medium, dense_adamw, .* 980 steps")
    target = dense_losses["curve"][-1]

    def timed_run(name):
        (run,) = select(results, f": {name},.* no slow start after idle$")
        return run

    def minutes_to_target(run):
        pairs = zip(run["seconds"], run["losses"], strict=True)
        return min(seconds for seconds, loss in pairs if loss <= target) / 60

    # Dense training is timed for a few steps, and extrapolated at the pace of their second half.
    dense = timed_run("dense")
    dense_seconds = np.polyval(np.polyfit(dense["steps"], dense["seconds"], 1), 980)
    assert_says(
        README,
        f"{minutes_to_target(timed_run('diloco, 1000 steps')):.1f} minutes",
        f"DiLoCo {minutes_to_target(timed_run('torchft, 1400 steps')):.1f}",
        f"{dense_seconds / 60:.1f} (extrapolated)",
    )


def test_the_word_error_rates_of_the_speech_system():
    run = read_json("benchmarks/speech/speech_system.json")
    rates, minutes = run["test_wer_percent"], run["cpu_minutes"]
    assert_says(README, f"{rates['int4']}%", f"{rates['float']}%", f"{minutes:.0f} CPU minutes")


def read_row(page, label):
    """Returns the cells after the first one, of the first table row that starts with `label`."""
    lines = (ROOT / page).read_text(encoding="utf-8").replace("**", "").splitlines()
    row = next(line for line in lines if line.startswith(f"| {label}"))
    return row.strip("| ").split(" | ")[1:]


# The next figures have no results file, so the manual's table is their only record.


def test_the_word_error_rates_on_everyday_speech():
    page = "docs/experiments/parakeet.md"
    bundled, parakeet = (float(read_row(page, x)[0]) for x in ("`english` ", "Parakeet in 4 bits"))
    assert_says(README, f"WER of {bundled:.0f}%", f"is {parakeet:.0f}%")
