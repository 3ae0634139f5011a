"""A DBLSTM goes from a stored recognizer into a script, and back into one for the commands."""

import dataclasses

import chex
import jax
import pytest

import gossamer
from gossamer import speech
from gossamer.cli.main import main
from gossamer.core.quantization import deploy_variables
from gossamer.speech.config.hybrid import HybridRun
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.decoding import hybrid
from gossamer.speech.jobs import hybrid_source

pytestmark = pytest.mark.slow

SAID = "please enter your password followed by the pound key"


@pytest.fixture(scope="module")
def corpus():
    whole = speech.open_data("prompts", features=speech.Features())
    first = whole.test.texts.index(SAID)
    return dataclasses.replace(whole, train=whole.test[first : first + 1])


@pytest.fixture(scope="module")
def decoder(corpus):
    return speech.WordDecoder(speech.align_frames(corpus, model="hybrid"))


@pytest.fixture(scope="module")
def trained():
    return speech.load_trainable("hybrid")


@pytest.mark.release
def test_the_module_reads_the_words_and_predicts_the_states_of_its_alignment(
    trained, corpus, decoder
):
    options = {"batch_size": 1, "num_buckets": 1, "alignment": decoder.alignment}
    batch = next(speech.batches(corpus, **options))

    @jax.jit
    def predict(variables, waveform, waveform_paddings):
        inputs = speech.features.extract(waveform, waveform_paddings=waveform_paddings)
        return trained.model.apply(variables, *inputs)

    logits = predict(trained.variables, batch["waveform"], batch["waveform_paddings"])
    texts = [corpus.train.texts[index] for index in batch["index"]]
    assert decoder.decode(logits, batch["target_paddings"]) == texts
    is_right = logits.argmax(-1) == batch["targets"]
    assert is_right.mean(where=batch["target_paddings"] == 0) > 0.5  # among 400 states


@pytest.mark.release
@pytest.mark.parametrize("is_float", [False, True])
def test_the_commands_open_a_saved_dblstm(is_float, trained, corpus, decoder, tmp_path, capsys):
    model, variables = trained.model, trained.variables
    if is_float:
        model, variables = model.copy(policy=None), gossamer.round_weights(model, variables)
    for _ in range(2):  # A script that runs again replaces its own folder.
        speech.save(tmp_path / "mine", model, variables, corpus, decoder=decoder)
    recording = str(PROMPTS / "agent-pass.flac")
    assert main(["transcribe", "--model", str(tmp_path / "mine"), recording]) == 0
    assert capsys.readouterr().out.strip() == SAID
    assert speech.load_trainable(tmp_path / "mine").model == model


def test_an_edited_dblstm_is_saved_and_opened(trained, corpus, decoder, tmp_path, capsys):
    recipe = trained.model.policy
    model = gossamer.quantize(trained.model.copy(policy=None), recipe, keep="states/.*")
    speech.save(tmp_path / "mine", model, trained.variables, corpus, decoder=decoder)
    recording = str(PROMPTS / "agent-pass.flac")
    assert main(["transcribe", "--model", str(tmp_path / "mine"), recording]) == 0
    assert capsys.readouterr().out.strip() == SAID
    policy = speech.load_trainable(tmp_path / "mine").model.policy
    assert policy.weight("states/kernel") is policy.activation("states/input") is None
    assert policy.weight("bottleneck/kernel") == recipe.weight("bottleneck/kernel")


def test_the_command_adapts_a_saved_dblstm_from_its_stored_weights(
    trained, corpus, decoder, tmp_path
):
    speech.save(tmp_path / "mine", trained.model, trained.variables, corpus, decoder=decoder)
    stored = hybrid.read_run(tmp_path / "mine")
    config = HybridRun(start_from=tmp_path / "mine", quantize=stored.quantize, run=tmp_path / "run")
    start = deploy_variables(stored.model.policy, hybrid_source.read(config).params)
    chex.assert_trees_all_equal(start, stored.params)


@pytest.mark.release
def test_bad_input_is_refused_and_nothing_is_written(trained, corpus, decoder, tmp_path):
    model, variables, path = trained.model, trained.variables, tmp_path / "mine"
    with pytest.raises(ValueError, match=r"`decoder` must have the \d+ states of `model`"):
        speech.save(path, model, variables, corpus)
    with pytest.raises(ValueError, match="`decoder` must have the 7 states"):
        speech.save(path, model.copy(num_pdfs=7), variables, corpus, decoder=decoder)
    with pytest.raises(ValueError, match="`variables` must hold params/"):
        speech.save(path, model, gossamer.replicate(variables, 2), corpus, decoder=decoder)
    (tmp_path / "notes.txt").touch()
    with pytest.raises(ValueError, match="exists, and is no export"):
        speech.save(tmp_path, model, variables, corpus, decoder=decoder)
    assert [file.name for file in tmp_path.iterdir()] == ["notes.txt"]
    with pytest.raises(ValueError, match="english has Whisper's encoder"):
        speech.load_trainable("english")
