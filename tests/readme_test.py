"""What the documents say holds: examples run and counts are true; `docs_test` follows the links."""

import csv
import re
from pathlib import Path

import pytest

from gossamer.core import hub

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
EXAMPLES = {
    page.relative_to(ROOT).as_posix(): "\n".join(blocks)
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    if (blocks := re.findall(r"^```python\n(.*?)^```", page.read_text("utf-8"), re.M | re.S))
    and page.name != "tour.md"  # `docs_test` runs it and compares what it prints
}


def test_there_are_examples():
    assert {"README.md", "docs/gossip.md"} <= set(EXAMPLES)


@pytest.mark.slow
@pytest.mark.parametrize("page", EXAMPLES)
def test_examples_run(page, monkeypatch, tmp_path):
    for name in re.findall(r'"(openai/[\w.-]+)"', EXAMPLES[page]):
        try:
            hub.download(name, "model.safetensors")
        except ValueError as error:
            pytest.skip(str(error))
    (tmp_path / "speech").symlink_to(ROOT / "speech")  # its recordings; runs stay apart
    monkeypatch.chdir(tmp_path)
    exec(compile(EXAMPLES[page], page, "exec"), {"__name__": "example"})


@pytest.mark.parametrize("split", ["train", "dev", "test"])
def test_counts_of_the_prompts(split):
    with (ROOT / "speech/prompts/transcripts.tsv").open(encoding="utf-8", newline="") as file:
        rows = [row for row in csv.DictReader(file, delimiter="\t") if row["split"] == split]
    recordings = len({row["name"] for row in rows})
    minutes = sum(float(row["end"]) - float(row["start"]) for row in rows) / 60
    words = sum(len(row["text"].split()) for row in rows)
    line = f"| {split} | {recordings} | {len(rows)} | {minutes:.1f} | {words:,} |"
    assert line in (ROOT / "docs/data.md").read_text(encoding="utf-8").splitlines()
