"""Each family's record says what its models take, and the commands go by that."""

import numpy as np
import pytest

from gossamer.cli import main, search, train, transcribe
from gossamer.speech.decoding.biasing import Bias
from gossamer.speech.decoding.options import ParakeetOptions
from gossamer.speech.pipeline.pipeline import Pipeline
from gossamer.speech.recognizers import families


def test_each_option_of_the_commands_belongs_to_a_family():
    offered = {name for name, _ in search._list_options(search.ModelOptions())}
    assert offered == set().union(*(family.options for family in families.FAMILIES))


@pytest.mark.slow
def test_only_options_that_were_given_reach_a_family(parakeets):
    def load_options(*words):
        return search.load_options(transcribe._parse(["a", *words]), parakeets["tdt"], [*words])

    assert load_options() == {}
    assert load_options("--language-weight=0.3") == {"language_weight": 0.3}  # that of transducers


@pytest.mark.slow
def test_the_help_has_the_defaults_that_parakeet_gets(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "300")
    with pytest.raises(SystemExit):
        main.main(["transcribe", "--help-all"])
    text = " ".join(capsys.readouterr().out.split())
    for default in (ParakeetOptions.language_weight, ParakeetOptions.source_weight):
        assert f"Parakeet {default})" in text


def test_a_cluster_takes_every_training():
    assert {*train.FIELDS} - {field for _, field in main.ON_CLUSTERS} == {"ngram"}


@pytest.mark.release
@pytest.mark.parametrize(
    ("model", "name", "word"),
    [
        ("english", "confbridge-begin-glorious-c", "arrives"),
        ("prompts", "conf-otherinparty", "participants"),
    ],
)
def test_a_recording_may_bring_its_own_hotwords(model, name, word, prompt):
    engine = families.open_model(model, "auto", {})

    def transcribe(bias):
        (result,) = Pipeline(engine, bias=bias).read_whole([np.asarray(prompt(name))])
        return result.transcripts[0].text.split()

    assert word in transcribe(Bias([word], boost=2.0))
    assert word not in transcribe(None)


def test_a_model_of_one_language_says_so():
    with pytest.raises(
        ValueError, match=r"english knows only the language .* Leave out `language`"
    ):
        families.open_model("english", "auto", {"language": "de"})
