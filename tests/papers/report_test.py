"""Each paper's test runs in miniature, writes its page, and resumes without measuring again."""

import dataclasses
import json
import re
import sys

import pytest

from gossamer.core.runs import progress
from gossamer.papers import catalog, excitons, magnets, report
from gossamer.papers.claims import Verdict
from gossamer.papers.learners import asynchronous, scalecom, self_adjusting
from gossamer.papers.learners.workers import Recipe
from gossamer.papers.recognizers import (
    four_bit_fusion,
    four_bit_hybrid,
    four_bit_transducer,
    four_bits,
    regularizer_study,
    rnnt,
)
from gossamer.papers.recognizers.fusion_system import Steps
from gossamer.papers.spans import classifier, experiment, verdicts

MAGNETS = "2104.07937"
RNNT = rnnt.Setup(generated_speakers=8, replicas=1, shapes=1, first_steps=2, steps=3)
REGULARIZERS = dataclasses.replace(regularizer_study.SHORT, setup=RNNT)
MINIATURES = {
    "2108.12074": four_bits.Plan(
        four_bit_hybrid.Plan(four_bit_hybrid.Recipe(2, 8, 2, 2), rate=1e-3, splits=2),
        four_bit_transducer.Plan(RNNT, splits=2, steps=2, rate=1e-3),
    ),
    "2206.07882": four_bit_fusion.Plan(1, Steps(2, 2, 2, 2, (1, 2)), 2, 2, beams=(1, 2)),
    "2203.15176": REGULARIZERS,
    "2108.10803": REGULARIZERS,
    "2112.01433": dataclasses.replace(self_adjusting.SHORT, splits=2),
    "2110.11199": dataclasses.replace(asynchronous.SHORT, recipe=Recipe(1, 4, epoch=256)),
    "2104.11125": scalecom.Plan(40, (2, 2), 2, 2, learning_rates=(0.2,), learners=(2, 4)),
    "2106.04753": verdicts.Plan(
        experiment.Setup(32, classifier.Recipe(layers=1), variants=1, subsets=3), seeds=2
    ),
    "2302.11373": excitons.Plan(fields=(0.0, 1.0, 2.0), bases=((14, 5), (16, 6))),
    MAGNETS: dataclasses.replace(magnets.SHORT, seeds=2),
}
IN_CI = ("2302.11373",)  # the others compile for half a minute or more


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """One folder for all, in which papers share trials as they do for a user."""
    return tmp_path_factory.mktemp("papers")


@pytest.mark.release
@pytest.mark.parametrize(
    "paper",
    [
        pytest.param(x, marks=pytest.mark.slow if x.number in IN_CI else pytest.mark.release)
        for x in catalog.PAPERS
        if x.number != MAGNETS
    ],
    ids=lambda paper: paper.number,
)
@pytest.mark.filterwarnings("ignore:the model is sure")  # a miniature classifier learns nothing
def test_a_miniature_writes_its_page_and_resumes(paper, root, needs_hub, monkeypatch):
    if paper.number == "2106.04753":
        with needs_hub():
            experiment.minilm.load_minilm()
    assert_writes_its_page_and_resumes(paper, root, monkeypatch)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")  # without which its long loops take many times as long
def test_the_magnets_write_their_page_and_resume(root, monkeypatch):
    assert_writes_its_page_and_resumes(catalog.find(MAGNETS), root, monkeypatch)


def assert_writes_its_page_and_resumes(paper, root, monkeypatch):
    monkeypatch.setitem(sys.modules, "pocketsphinx", None)  # The extra `all` must suffice.

    def run():
        plan, folder = MINIATURES[paper.number], root / paper.number
        return paper.load().judge(report.run(paper, plan, None, folder, "a <command>"))

    claims = run()
    page = (root / paper.number / "report.html").read_text(encoding="utf-8")
    assert re.findall(r'class="mark \w+">([^<]+)', page) == [claim.verdict for claim in claims]
    assert "a &lt;command&gt;" in page
    assert (root / paper.number / "figure.png").read_bytes().startswith(b"\x89PNG")
    stored = json.loads((root / paper.number / "result.json").read_text(encoding="utf-8"))
    assert paper.load().judge(stored["results"]) == claims
    assert all(claim.function for claim in claims if claim.verdict != Verdict.NOT_TESTABLE)

    monkeypatch.setattr(progress.Amount, "__enter__", lambda _: pytest.fail("it measures again"))
    assert run() == claims


def test_a_simulation_refuses_data(tmp_path):
    with pytest.raises(ValueError, match=r"leave out `--data`"):
        report.run(catalog.find("2302.11373"), excitons.SHORT, "mine", tmp_path / "page", "")
    assert not list(tmp_path.iterdir())
