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
    and page.name not in ("tour.md", "README.md")  # what these print is compared
}


def test_there_are_examples():
    assert {"docs/whisper.md", "docs/gossip.md"} <= set(EXAMPLES)


@pytest.mark.slow
@pytest.mark.parametrize("page", EXAMPLES)
def test_examples_run(page, monkeypatch, tmp_path, needs_hub):
    for name in re.findall(r'"(openai/[\w.-]+)"', EXAMPLES[page]):
        with needs_hub():
            hub.download(name, "model.safetensors")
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


@pytest.mark.slow
def test_the_front_page_prints_what_it_says(capsys):
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    pairs = re.findall(r"^```python\n(.*?)^```\n\n```text\n(.*?)^```", text, re.M | re.S)
    assert len(pairs) == 2
    for code, said in pairs:
        exec(compile(code, "README.md", "exec"), {"__name__": "example"})
        assert capsys.readouterr().out == said
