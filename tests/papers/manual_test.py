"""The manual and the wheel have the verdicts that the stored results of the long forms give."""

import collections
import dataclasses
import json
import re
import runpy
from pathlib import Path

import pytest

from gossamer.papers import catalog, report
from gossamer.papers.claims import Verdict

ROOT = Path(__file__).parents[2]
pytestmark = [
    pytest.mark.checkout,
    pytest.mark.parametrize("paper", catalog.PAPERS, ids=lambda paper: paper.number),
]


def read(name):
    return (ROOT / "docs/papers" / name).read_text(encoding="utf-8")


@pytest.fixture
def results(paper):
    return json.loads(read(f"results/{paper.number}.json"))["results"]


def test_the_page_and_the_wheel_have_the_stored_long_form(paper, results):
    tool = runpy.run_path(str(ROOT / "tools/paper_pages.py"))
    page = read(f"{paper.number}.md")
    assert all(section in page for section in tool["sections"](paper).values())
    headings = re.findall(r"(?m)^## (.*)", page)
    assert headings[:3] == ["The paper and our results", "The call", "The method"]
    shipped = (report.LONG_FORMS / f"{paper.number}.json").read_text(encoding="utf-8")
    assert shipped == tool["long_form"](paper, results)
    assert len(json.loads(shipped)["verdicts"]) == len(paper.load().judge(results))


def test_the_page_has_every_value_and_marks_the_corrected_intervals(paper, results):
    page = read(f"{paper.number}.md")
    for claim in paper.load().judge(results):
        (row,) = [line for line in page.splitlines() if f"({claim.letter}) {claim.text} |" in line]
        if claim.estimate is not None:
            value = claim.estimate._replace(comparisons=1).describe(claim.unit, claim.digits)
            comparisons = claim.estimate.comparisons
            assert f": {value}{'†' * (comparisons > 1)} |" in row
            assert comparisons == 1 or f"is corrected for {comparisons} comparisons." in page


def test_stored_results_name_their_command_and_code(paper):
    paths = list((ROOT / "docs/papers/results").glob(f"{paper.number}*.json"))
    assert paths
    for path in paths:
        stored = json.loads(path.read_text(encoding="utf-8"))
        assert re.match(rf"gossamer paper {paper.number} --(full|pilot)\b", stored["command"])
        assert stored["origins"]
        for origin in stored["origins"]:
            assert re.fullmatch(r"[0-9a-f]{8,}", origin["commit"])
            assert origin["processor"]


def test_the_terminal_gets_one_screen(paper, results):
    lines = report.for_terminal(paper, paper.load().FULL, results).splitlines()
    assert lines[0].split()[:2] == ["The", "paper"]
    assert len(lines) <= 22
    assert max(map(len, lines)) <= 100


def test_the_sizes_on_the_page_are_those_of_the_stored_run(paper, results):
    plan = paper.load().FULL
    if "hybrid" in results:
        plan, results = plan.hybrid, results["hybrid"]
    if "recipe" in results:
        assert results["recipe"].items() <= dataclasses.asdict(plan.recipe).items()
    if "steps" in results:
        assert results["steps"] == getattr(plan, "setup", plan).steps


def test_no_label_hides_what_was_measured(paper, results):
    for claim in paper.load().judge(results):
        if claim.rule is None:
            continue
        assert claim.verdict != Verdict.NOT_TESTABLE
        if claim.verdict == Verdict.SHOWN and claim.rule.sign > 0:
            assert claim.estimate.high >= claim.rule.least


def test_the_overview_counts_the_verdicts(paper, results):
    counts = collections.Counter(claim.verdict for claim in paper.load().judge(results))
    verdicts = read("index.md").partition("## All verdicts")[2].partition("\n## ")[0]
    (row,) = re.findall(rf"^\| \[{paper.number}\].*", verdicts, flags=re.MULTILINE)
    assert [int(cell) for cell in row.split("|")[2:-1]] == [counts[x] for x in Verdict]
