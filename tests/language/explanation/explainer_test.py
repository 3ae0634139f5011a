"""A tiny BERT is fine-tuned on phrases whose deciding word is known, and then explained."""

import json
import shutil

import numpy as np
import pytest

from gossamer.cli.main import main
from gossamer.language import Explainer
from gossamer.language.config import Columns
from gossamer.language.explanation import _index, _training_texts
from gossamer.language.hub import bert
from gossamer.language.texts import data

from ... import onnx_models
from ..hub import checkpoints

TEXT = "The soup was awful, and the car was red."
SEVERAL = {"problem_type": "multi_label_classification"}


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tuned")
    encoder = checkpoints.write(folder / "encoder", "distilbert", layers=1, spread=0.1)
    rows = [f"{x.text}\t{x.label}\n" for x in data.make_phrases(300)]
    (folder / "texts.tsv").write_text("sentence\tlabel\n" + "".join(rows))
    words = f"--data {folder}/texts.tsv --model {encoder} --run {folder}/run --optimizer.steps 200"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GOSSAMER_CACHE", str(folder / "cache"))
        assert (
            main(["train", "classifier", *words.split(), "--optimizer.learning-rate", "0.01"]) == 0
        )
    return folder / "run"


@pytest.mark.release
def test_a_run_is_explained_by_texts_with_the_deciding_word(run):
    assert json.loads((run / "result.json").read_text())["accuracy"] > 0.95
    explainer = Explainer(run)
    assert len(explainer.train) < 300
    found = explainer.explain(TEXT, top=3)
    assert (found.classes[found.label], TEXT[slice(*found.span[:2])]) == ("negative", "awful")
    assert len(found.supporting) == len(found.opposing) == 3
    for each in found.supporting:
        assert "awful" in each.text.text[each.span.start : each.span.end]
    masked = bert.logits(explainer.model, [TEXT, TEXT.replace("awful", "[MASK]")])[:, found.label]
    np.testing.assert_allclose(found.span.score, masked[0] - masked[1], atol=1e-5)
    long = explainer.explain("The soup was superb" + ", and the car was red" * 6, label=1)
    assert long.text[slice(*long.span[:2])] == "superb"
    own = explainer.train[0]
    assert explainer.explain(own.text).supporting[0].text == own
    scores = explainer.influence([own.text] * 2, [own.label, 1 - own.label])
    assert scores[0, 0] > 0
    np.testing.assert_allclose(scores[0], -scores[1], atol=1e-4 * np.abs(scores).max())


@pytest.mark.release
def test_the_folder_of_the_model_names_no_path(run, tmp_path):
    for file in (run / "model").iterdir():
        assert run.parent.name.encode() not in file.read_bytes()
        assert b"texts.tsv" not in file.read_bytes()
    assert Explainer(run).corpus == str((run.parent / "texts.tsv").resolve())
    with pytest.raises(ValueError, match="give the table of its training texts"):
        Explainer(shutil.copytree(run / "model", tmp_path / "model"))


@pytest.mark.release
def test_an_index_goes_on_and_follows_model_and_table(run, tmp_path, monkeypatch):
    monkeypatch.setattr(_index, "TEXTS_PER_PART", 128)
    model, table = bert.load(run), shutil.copy(run.parent / "texts.tsv", tmp_path)

    def ask(model):
        scores = Explainer(model, table, folder="index").influence([TEXT])
        return scores, {x: x.stat().st_mtime_ns for x in sorted(tmp_path.glob("index/*/[!.]*"))}

    scores, files = ask(model)
    assert scores.shape == (1, 300)
    first, second, *_ = files
    first.unlink()
    second.write_bytes(second.read_bytes()[:-1])
    again, later = ask(model)
    np.testing.assert_array_equal(again, scores)
    assert [x for x in files if files[x] != later[x]] == [first, second]
    head = {name: 2 * x for name, x in model.params["head"].items()}
    assert not set(ask(model._replace(params=model.params | {"head": head}))[1]) & set(files)
    assert set(ask(model)[1]) == set(files)
    with open(table, "a") as file:
        file.write("The view was superb.\tpositive\n")
    assert not set(ask(model)[1]) & set(files)


@pytest.mark.release
def test_the_command_writes_a_page_or_lines(run, tmp_path, capsys):
    words = ["explain", str(run / "model"), "--data", str(run.parent / "texts.tsv")]
    assert main([*words, "<b>awful</b> soup", "--label", "Negative"]) == 0
    page = (tmp_path / "explanation.html").read_text()
    assert "&lt;b&gt;" in page
    assert "All 300 training texts" in page
    assert "Making the index" in capsys.readouterr().err
    (tmp_path / "asked.txt").write_text(f"{TEXT}\nThe view was superb.\n")
    assert main([*words, "--texts", "asked.txt"]) == 0
    assert "Making the index" not in capsys.readouterr().err
    lines = (tmp_path / "explanations.jsonl").read_text().splitlines()
    assert [json.loads(line)["label"] for line in lines] == ["negative", "positive"]
    with pytest.warns(UserWarning, match="only 0% .*`--classes`"):
        assert main([*words, TEXT, "--classes", "positive, negative"]) == 0


@pytest.mark.release
def test_one_logit_explains_as_the_two_classes_that_it_stands_for(run):
    model, table = bert.load(run), run.parent / "texts.tsv"
    head = {name: x[..., 1:] - x[..., :1] for name, x in model.params["head"].items()}
    single = model._replace(
        network=model.network.clone(num_classes=1),
        params=model.params | {"head": head},
        classes=("positive",),
        is_exclusive=False,
    )
    two, one = (Explainer(x, table).explain(TEXT, top=3) for x in (model, single))
    assert one.classes[one.label] == "not positive"
    np.testing.assert_allclose(one.probabilities, two.probabilities, atol=1e-5)
    assert np.corrcoef(one.scores, two.scores)[0, 1] > 0.95
    assert all("awful" in each.text.text and not each.text.label for each in one.supporting)


@pytest.mark.slow
def test_several_labels_are_explained_one_by_one(tmp_path):
    checkpoints.write(tmp_path / "model", layers=1, **SEVERAL)
    rows = ['red soup,"a, c"', "old car,b", "fresh view,[]", """dull plot,"['c', 'b']\""""]
    (tmp_path / "t.csv").write_text("\n".join(["text,labels", *rows]))
    explainer = Explainer("model", "t.csv")
    assert [text.label for text in explainer.train] == [0b101, 0b010, 0, 0b110]
    with pytest.warns(UserWarning, match="training texts"):  # The weights are random.
        found = explainer.explain("red soup", label=2)
    assert (found.classes, found.label) == (("not c", "c"), 1)
    shown = {each.text.text: each.text.label for each in found.supporting + found.opposing}
    assert shown == {"red soup": 1, "old car": 0, "fresh view": 0, "dull plot": 1}


@pytest.mark.release
def test_why_this_class_and_not_that_one(tmp_path, capsys):
    folder = checkpoints.write(tmp_path / "model", layers=1)
    texts = [x.text for x in data.make_phrases(40)]
    labels = bert.logits(bert.load(folder), texts).argmax(1)
    rows = [f"{text}\t{label}" for text, label in zip(texts, labels, strict=True)]
    (tmp_path / "t.tsv").write_text("\n".join(["text\tlabel", *rows]))
    explainer = Explainer(folder, "t.tsv")
    found, back = (explainer.explain(TEXT, span="soup", label=x, against=2 - x) for x in (0, 2))
    np.testing.assert_allclose(found.scores, -back.scores, atol=1e-5)
    logits = bert.logits(explainer.model, [TEXT, TEXT.replace("soup", "[MASK]")])
    np.testing.assert_allclose(found.span.score, [1, -1] @ logits @ [1, 0, -1], atol=1e-5)
    words = ["explain", "model", TEXT, "--data", "t.tsv", "--label", "a", "--against", "c"]
    assert main(words) == 0
    assert "the lead of a over c" in capsys.readouterr().out
    assert "Why a and not c" in (tmp_path / "explanation.html").read_text()


@pytest.mark.release
def test_another_architecture_is_explained_by_its_graph(tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model", "text")
    config = json.loads((folder / "config.json").read_text())
    onnx_models.write_json(folder, "config.json", config | {"model_type": "deberta-v2"})
    texts = onnx_models.draw_texts(30, (3, 9, 35))
    labels = bert.logits(bert.load_any(folder), texts).argmax(1)
    explainer = Explainer(folder, [data.Text("", *x) for x in zip(texts, labels, strict=True)])
    found = explainer.explain(texts[4])
    assert found.scores.argmax() == 4
    assert found.scores[4] > 0.5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("labels", "classes", "wanted"),
    [
        ("pos neg", ("NEG", "POS"), [1, 0]),
        ("1.0 0", ("NEG", "POS"), [1, 0]),
        ("1 2", ("1", "2", "3"), [0, 1]),
        ("a A", ("A", "a"), [1, 0]),
        ("1 2", ("LABEL_0", "LABEL_1"), None),
        ("bad good", ("LABEL_0", "LABEL_1"), None),
    ],
)
def test_labels_are_classes_by_name_or_by_number(labels, classes, wanted, tmp_path):
    rows = "x,{},\ny,{},train\nz,{},test\n".format(*labels.split(), "other")
    (tmp_path / "t.csv").write_text(f"text,label,split\n{rows}")
    columns = Columns(exact_labels=True)
    if wanted is None:
        with pytest.raises(ValueError, match="`--classes`"):
            _training_texts.read("t.csv", classes, columns)
    else:
        assert [x.label for x in _training_texts.read("t.csv", classes, columns)] == wanted


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "words", "message"),
    [
        ({}, ["a"], "give the table of its training texts"),
        ({}, ["a", "--data", "phrases", "--classes", "a,b"], "must be 3 different names"),
        ({}, ["!", "--data", "t.csv"], "at least one word"),
        ({}, ["a", "--data", "missing.csv"], "missing.csv"),
        ({"classes": ["score"]}, ["a", "--data", "t.csv"], "only logit stands for"),
        ({"classes": ["score"]}, ["a", "--data", "scores.csv"], "is a regression"),
        ({}, ["a", "--data", "t.csv", "--label", "a", "--against", "A"], "another class"),
        (SEVERAL, ["a", "--data", "t.csv", "--against", "b"], "do not compete"),
        ({"architectures": ["BertModel"]}, ["a", "--data", "t.csv"], "model of SetFit"),
    ],
)
def test_bad_input_is_refused_before_any_work(changes, words, message, tmp_path, capsys):
    checkpoints.write(tmp_path / "model", layers=1, **changes)
    (tmp_path / "t.csv").write_text("text,label\nred,a\n")
    (tmp_path / "scores.csv").write_text("text,label\nred,0.5\nold,1\nnew,3\n")
    (tmp_path / "model" / "model_head.pkl").touch()
    assert main(["explain", "model", *words]) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "cache" / "indexes").exists()
