import pytest

from gossamer.cli.main import main
from gossamer.core.files import cache_entries, cache_kinds, locks

MODEL = "whisper/" + 32 * "a"


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """A quantized model, graphs, prepared data, and files that are the user's own."""
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    files = {
        f"{MODEL}/4-bits.safetensors": bytes(2_000_000),
        f"{MODEL}/origin.txt": b"openai/whisper-base",
        f"graphs/{32 * 'b'}.safetensors": bytes(500_000),
        "prompts/1.0.0/dataset_info.json": b"{}",
        "texts/phrases/1.0.0/dataset_info.json": b"{}",
        "thesis/chapter.tex": b"Keep this.",
        "thesis/corpus/train/dataset_info.json": b"{}",
        "packages/mine/setup.py": b"pass",
    }
    cache_entries.claim(tmp_path / MODEL, cache_kinds.MODELS)
    cache_entries.claim(tmp_path / "graphs", cache_kinds.GRAPHS)
    for name in ("prompts", "texts/phrases"):
        cache_entries.claim(tmp_path / name, cache_kinds.PREPARED)
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    return tmp_path


def test_entries_are_listed_with_their_sizes(cache, capsys):
    assert main(["cache"]) == 0
    *lines, total = capsys.readouterr().out.splitlines()
    sizes = {line.split()[0]: line.split()[1] for line in lines}
    assert sizes == {MODEL: "2.0", "graphs": "0.5", "prompts": "0.0", "texts/phrases": "0.0"}
    assert any(line.endswith("quantized model: openai/whisper-base") for line in lines)
    assert total == f"2.5 MB in {cache}"


def test_entries_are_removed_by_name_and_none_if_one_is_mistyped(cache, capsys):
    assert main(["cache", "--remove", "graphs", "thesis"]) == 2
    assert "no entry 'thesis'" in capsys.readouterr().err
    assert (cache / "graphs").exists()
    assert main(["cache", "--remove", "openai/whisper-base"]) == 0
    assert [(cache / name).exists() for name in (MODEL, "graphs")] == [False, True]
    assert main(["cache", "--remove", "texts"]) == 0
    assert not (cache / "texts/phrases").exists()


def test_clearing_spares_other_files_and_what_is_being_made(cache, capsys):
    (cache / "graphs/figure.svg").touch()
    with locks.one_at_a_time(cache / MODEL):
        assert main(["cache", "--clear"]) == 1
    messages = capsys.readouterr().err
    assert f"{MODEL} stays: another process is making it" in messages
    assert "graphs keeps the files that gossamer did not write" in messages
    assert {str(x.relative_to(cache)) for x in cache.rglob("[!.]*.*") if x.is_file()} == {
        f"{MODEL}/4-bits.safetensors",
        f"{MODEL}/origin.txt",
        "graphs/figure.svg",
        "packages/mine/setup.py",
        "thesis/chapter.tex",
        "thesis/corpus/train/dataset_info.json",
    }
