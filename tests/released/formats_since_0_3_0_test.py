"""One file or folder of each format, as the releases since 0.3.0 wrote it, gives what it gave."""

import json
import warnings
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

from gossamer.cli.main import main
from gossamer.core.files import cache_entries, own_files
from gossamer.core.runs import metrics
from gossamer.language.translation import held_out, parallel
from gossamer.speech.corpora import sentences
from gossamer.speech.jobs import language_model
from gossamer.speech.pipeline import journal

from . import write_archive

pytestmark = pytest.mark.filterwarnings("ignore:the run in .* continues under other versions")

# Sums of float32 through a layer, on another processor.
ROUNDING: dict[str, Any] = {"rtol": 1e-4, "atol": 1e-5}


def read_json(path):
    return json.loads(Path(path).read_bytes())


RELEASES = ["0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.10.0", "0.11.0", "0.12.0"]
# In place of the fixture `release`: the first tier has each format once, of the newest release.
newest_release_first = pytest.mark.parametrize(
    "release", [*(pytest.param(x, marks=pytest.mark.slow) for x in RELEASES[:-1]), RELEASES[-1]]
)


@pytest.fixture(params=RELEASES)
def release(request):
    return request.param


@pytest.fixture
def expected(release, unpack):
    """What the release measured, in the unpacked archive."""
    unpack(release)
    return read_json("expected.json")


@pytest.mark.parametrize("model", write_archive.RECOGNIZERS)
@newest_release_first
def test_recognizers_read_the_same(model, expected):
    today, released = write_archive.measure_recognizer(model), expected[model]
    scores = [[line.pop("score") for line in lines] for lines in (today, released)]
    assert today == released
    # Printed with three digits; the kernels round what enters a layer of the trunk to 8 bits.
    assert scores[0] == pytest.approx(scores[1], abs=0.05 if "trunk" in model else 1.5e-3)


@pytest.mark.slow
@pytest.mark.usefixtures("expected")
def test_recordings_stay_prepared():
    prepared = set(Path("cache").rglob("*"))
    words = "--data recordings.tsv --beam 2 --number 2 --output lists.jsonl"
    assert main(["alternatives", "runs/speech", *words.split()]) == 0
    assert set(Path("cache").rglob("*")) == prepared


@pytest.mark.slow
def test_a_transducer_normalizes_by_the_stored_moments_of_sides(unpack):
    unpack("0.7.0")
    (moments,) = Path("cache").rglob("side-moments.npy")
    written_at = moments.stat().st_mtime
    today, released = write_archive.measure_sides(), read_json("expected.json")["sides"]
    # Scores are written with three digits.
    assert jax.tree.leaves(today) == pytest.approx(jax.tree.leaves(released), abs=1.5e-3)
    assert moments.stat().st_mtime == written_at


def test_the_quickstart_replaces_a_file_that_its_record_names(unpack):
    unpack("0.7.0")
    weights = Path("runs/quickstart/dense.msgpack")
    assert weights.read_bytes() == b"weights"
    assert not own_files.find_users_files([weights])


def test_the_record_of_outputs_names_the_files_that_were_written(unpack):
    unpack("0.11.0")
    table = Path("runs/transition/curves.csv")
    assert not own_files.find_users_files([table])
    table.write_text("corrected")
    assert own_files.find_users_files([table]) == [table]


@newest_release_first
def test_classifiers_of_texts_predict_the_same(expected):
    np.testing.assert_allclose(
        write_archive.measure_classifier(), expected["classifier"], **ROUNDING
    )
    np.testing.assert_allclose(write_archive.measure_bert(), expected["bert"], **ROUNDING)


@pytest.mark.sampled(1)
@pytest.mark.filterwarnings("ignore:the model is sure of the labels of only")  # after two steps
def test_an_index_is_used_as_it_is(release, unpack, capsys):
    unpack(release, odd=False)
    (released,) = Path("index").iterdir()
    released = released.rename("released")
    # The name of an index depends on where its model lies; a new one shows the name for this place.
    write_archive.measure_influence()
    (fresh,) = Path("index").iterdir()
    assert "Making the index" in capsys.readouterr().err
    fresh.rename("fresh")
    released.rename(fresh)

    influence = write_archive.measure_influence()
    assert "Making the index" not in capsys.readouterr().err
    before = np.array(read_json("expected.json")["influence"])
    np.testing.assert_allclose(influence, before, atol=1e-3 * np.abs(before).max())


@pytest.mark.usefixtures("expected")
@pytest.mark.parametrize("run", ["vision", "numbers"])
@newest_release_first
def test_networks_score_the_same(run):
    before = read_json(f"runs/{run}/result.json")["loss"]
    assert main(["evaluate", f"runs/{run}"]) == 0
    assert read_json(f"runs/{run}/result.json")["loss"] == pytest.approx(before, rel=1e-5)


def test_a_translator_knows_its_test_pairs_in_an_edited_table(unpack):
    unpack("0.12.0")
    table = Path("numbers.tsv")
    edited = table.read_text(encoding="utf-8").replace("eins\ttrain", "eins\ttest")
    table.write_text(edited, encoding="utf-8")
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # of the changed data
        pairs = held_out.select_test_pairs(Path("runs/numbers"), parallel.load_parallel(str(table)))
    assert [pair.source for pair in pairs] == ["ten"]


@pytest.mark.slow
def test_a_run_finds_its_data_where_it_has_noted_them(unpack):
    unpack("0.6.0", odd=False)
    before = read_json("runs/numbers/result.json")["loss"]
    # Neither the working folder nor one above the run has the table.
    Path("tables").mkdir()
    Path("numbers.tsv").rename("tables/numbers.tsv")
    note = Path("runs/numbers/data_paths.json")
    note.write_text(
        note.read_text().replace(write_archive.PROJECT, Path("tables").absolute().as_posix())
    )
    assert main(["evaluate", "runs/numbers"]) == 0
    assert read_json("runs/numbers/result.json")["loss"] == pytest.approx(before, rel=1e-5)


@pytest.mark.slow
@pytest.mark.usefixtures("expected")
def test_a_language_model_scores_the_same_also_from_its_checkpoint():
    folders = [Path("runs/language-model"), Path("runs/language-model-stopped")]
    first_step = metrics.read_log(folders[1])[0]
    write_archive.train("language-model", str(folders[1]))
    assert metrics.read_log(folders[1])[0] == first_step  # with its time, so it was not taken again
    before = read_json(folders[0] / "result.json")["perplexity"]
    for folder in folders:
        model = language_model.load(folder)
        labels = sentences.encode(sentences.read_sentences(["sentences.txt"]).dev, model.vocabulary)
        perplexity = language_model.measure_perplexity(model, labels)
        assert perplexity.label == pytest.approx(before, rel=1e-5)


@pytest.mark.sampled(1, 1)
@pytest.mark.usefixtures("expected")
@pytest.mark.filterwarnings("ignore::UserWarning")  # advice on so few measurements
def test_a_transition_is_read_from_its_parts():
    table = Path("runs/transition/curves.csv")
    before = np.genfromtxt(table, delimiter=",", skip_header=1)
    parts = {path: path.read_bytes() for path in Path("runs/transition/parts").iterdir()}
    table.unlink()
    # The upgrade step for outputs of earlier releases, which may have been edited.
    words = write_archive.COMMANDS["transition"].split()
    assert main([*words, "--run", "runs/transition", "--overwrite"]) == 0
    assert {path: path.read_bytes() for path in Path("runs/transition/parts").iterdir()} == parts
    after = np.genfromtxt(table, delimiter=",", skip_header=1)
    np.testing.assert_allclose(after, before, **ROUNDING)


# Later archives have no run of Whisper.
with_whisper = pytest.mark.parametrize("release", RELEASES[: RELEASES.index("0.10.0")])


@pytest.mark.slow
@with_whisper
def test_the_merged_weights_of_whisper_give_the_same_logits(release, unpack):
    unpack(f"whisper-{release}")
    released = read_json("expected.json")["logits"]
    np.testing.assert_allclose(write_archive.measure_whisper(), released, atol=1e-4)


@pytest.mark.sampled(1)
@with_whisper
def test_whisper_transcribes_the_same_in_four_bits(release, unpack):
    unpack(f"whisper-{release}")
    released = read_json("expected.json")["result"]
    # Activations are rounded to 8 bits, some of them otherwise on another processor.
    assert write_archive.transcribe_by_whisper() == pytest.approx(released, abs=0.05)


@pytest.fixture(params=["0.4.0", "0.5.0", "0.6.0", "0.7.0"])
def later_release(request):
    return request.param


@pytest.fixture
def expected_of_parakeet(later_release, unpack):
    unpack(f"parakeet-{later_release}")
    return read_json("expected.json")


@pytest.mark.usefixtures("expected_of_parakeet")
@pytest.mark.filterwarnings("ignore:Parakeet is unsure")
@pytest.mark.sampled(1)
def test_parakeet_transcribes_the_same_in_four_bits():
    assert write_archive.transcribe_by_parakeet() == [*write_archive.PARAKEET_TEXTS.values()]


def test_a_language_model_of_tokens_scores_the_same(expected_of_parakeet):
    released = expected_of_parakeet["perplexity"]
    assert write_archive.measure_tokens_model() == pytest.approx(released, rel=1e-5)


def test_a_file_that_runs_by_itself_gives_the_same(expected_of_parakeet):
    released = np.array(expected_of_parakeet["embeddings"])
    # Activations are rounded to 8 bits, some of them otherwise on another processor.
    tolerance = 0.02 * np.abs(released).max()
    np.testing.assert_allclose(write_archive.measure_standalone(), released, atol=tolerance)


@pytest.mark.usefixtures("expected_of_parakeet")
def test_a_journal_is_read_but_not_mixed_with_results_of_another_version(
    later_release, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(journal, "__version__", f"{later_release}.dev0")
        assert write_archive.interrupt_transcription("now") == (True, "then")
    assert write_archive.interrupt_transcription("now") == (False, "now")


def test_a_cache_without_marks_is_left_alone(unpack):
    unpack("cache-0.4.0")
    paths = set(Path("cache").rglob("*"))
    assert main(["cache", "--clear"]) == 0
    assert set(Path("cache").rglob("*")) == paths


@pytest.mark.parametrize("release", ["0.5.0", "0.6.0", "0.7.0"])
def test_the_entries_of_a_cache_are_known_and_cleared(release, unpack):
    unpack(f"cache-{release}")
    kinds = {entry.kind.description for entry in cache_entries.list_entries(Path("cache"))}
    assert kinds == {
        *("quantized model", "compiled programs", "decoding graphs", "encoded recordings"),
        *("index of training texts", "prepared data"),
    }
    assert main(["cache", "--clear"]) == 0
    assert [path for path in Path("cache").rglob("*") if path.is_file()] == []
