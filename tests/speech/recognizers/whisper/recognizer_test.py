"""whisper-tiny as users call it."""

import dataclasses
import json
import shutil
import subprocess

import jax
import numpy as np
import pytest
import soundfile

import gossamer
from gossamer.cli.main import main
from gossamer.speech import audio
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.decoding.biasing import Bias
from gossamer.speech.hub import whisper
from gossamer.speech.pipeline.engine import Context, Piece, Result
from gossamer.speech.pipeline.pipeline import Pipeline
from gossamer.speech.recognizers.whisper import quantized_weights, recognizer
from gossamer.speech.text import normalize as plain
from gossamer.speech.transcript import Transcript, Word

pytestmark = pytest.mark.slow

PATH = str(PROMPTS / "agent-pass.flac")
TEXT = "Please enter your password followed by the pound key."
STARTS = [0.0, 0.32, 0.53, 0.71, 1.73, 2.16, 2.3, 2.39, 2.8]  # by pocketsphinx, see words.tsv


@pytest.fixture(scope="module")
def tiny(whisper_tiny, whisper_first_call):
    return gossamer.speech.load(whisper_tiny)


@pytest.mark.release
def test_four_bits_are_made_once_and_mend_themselves(
    whisper_tiny, whisper_first_call, monkeypatch, capsys
):
    first_text, first_messages = whisper_first_call
    assert "quantizing to 4 bits" in first_messages
    assert plain(first_text) == plain(TEXT)
    command = ["transcribe", "--model", whisper_tiny, PATH]
    assert main(command) == 0
    printed = capsys.readouterr()
    assert printed.out == first_text
    assert "quantizing to 4 bits" not in printed.err
    (path,) = quantized_weights.cache_dir().glob("whisper/*/4-bits.safetensors")
    assert path.stat().st_size < 24e6
    small = gossamer.load_pretrained(path, print)
    inputs = small.params, np.zeros((3, 200, 80), np.float32), np.zeros((3, 5), np.int32)
    jax.export.export(jax.jit(gossamer.deployed(whisper.apply)), platforms=["cuda", "tpu"])(*inputs)
    monkeypatch.setattr("gossamer.core.quantization.quantize_pretrained", lambda *_, **__: small)
    path.write_bytes(path.read_bytes()[:-100])
    assert main(command) == 0
    assert capsys.readouterr().out == printed.out
    assert gossamer.load_pretrained(path, print).report == small.report


@pytest.mark.release
def test_float_weights_give_the_text_too(whisper_tiny, capsys):
    assert main(["transcribe", "--model", whisper_tiny, "--bits=32", PATH]) == 0
    assert plain(capsys.readouterr().out) == plain(TEXT)


@pytest.mark.release
def test_words_have_capitals_times_and_confidences(tiny):
    found = tiny.transcribe(PATH)
    assert (plain(found.text), found.language) == (plain(TEXT), "en")
    assert found.text[0] + found.text[-1] == "P."
    np.testing.assert_allclose([word.start for word in found.words], STARTS, atol=0.25)
    assert all(0.2 < word.confidence <= 1 for word in found.words)


@pytest.mark.release
def test_a_language_holds_for_one_call(tiny):
    assert tiny.transcribe(PATH, language="German").language == "de"
    assert tiny.transcribe(PATH).language == "en"
    with pytest.raises(ValueError, match="not 'Klingon'"):
        tiny.transcribe(PATH, language="Klingon")


@pytest.mark.release
def test_no_words_without_speech(tiny, no_speech):
    assert {name: tiny.transcribe(x, 8000).text for name, x in no_speech.items()} == dict.fromkeys(
        no_speech, ""
    )


@pytest.mark.release
def test_a_long_recording_that_repeats_itself_is_written_as_often(tiny, prompt):
    turn = np.pad(prompt("agent-pass"), (0, 4000))
    found = tiny.transcribe(np.tile(turn, 12), 8000)
    starts = [word.start for word in found.words if plain(word.text) == "password"]
    np.testing.assert_allclose(starts, STARTS[3] + np.arange(12) * len(turn) / 8000, atol=0.3)


@pytest.mark.release
def test_a_folder_goes_in_batches_with_the_same_results(
    tiny, whisper_tiny, tmp_path, capsys, monkeypatch
):
    names = ["agent-loginok", "agent-pass", "auth-thankyou", "conf-full", "vm-goodbye"]
    for name in names:
        shutil.copy(PROMPTS / f"{name}.flac", tmp_path)
    (tmp_path / "broken.wav").write_bytes(b"RIFF")
    expected = [tiny.transcribe(tmp_path / f"{name}.flac").text for name in names]
    sizes, transcribe = [], recognizer.Whisper.transcribe

    def count(self, pieces, nbest):
        sizes.append(len(pieces))
        return transcribe(self, pieces, nbest)

    monkeypatch.setattr(recognizer.Whisper, "transcribe", count)
    assert main(["transcribe", "--model", whisper_tiny, "--format=jsonl", str(tmp_path)]) == 2
    printed = capsys.readouterr()
    assert [json.loads(line)["text"] for line in printed.out.splitlines()] == expected
    assert "broken.wav" in printed.err
    assert sizes == [3, 2]


@pytest.mark.release
@pytest.mark.usefixtures("whisper_first_call")
def test_a_beam_gives_alternatives_and_own_words_win(whisper_tiny, tmp_path, capsys):
    command = ["transcribe", "--model", whisper_tiny, PATH]
    assert main([*command, "--beam=4", "--nbest=3"]) == 0
    texts = [line.split("\t")[1] for line in capsys.readouterr().out.splitlines()]
    assert (plain(texts[0]), len({*texts})) == (plain(TEXT), 3)
    (tmp_path / "words.txt").write_text("PoundKey\nKubernetes\n", encoding="utf-16")
    assert main([*command, "--words", str(tmp_path / "words.txt"), "--boost=2"]) == 0
    assert capsys.readouterr().out.replace(",", "") == TEXT.replace("pound key", "PoundKey") + "\n"


@pytest.mark.release
@pytest.mark.skipif(shutil.which("espeak-ng") is None, reason="espeak-ng is not installed")
@pytest.mark.usefixtures("whisper_first_call")
def test_another_language_is_kept_or_translated(whisper_tiny, tmp_path):
    text = "Buenos días. Mi casa es muy grande, y tengo un perro."
    subprocess.run(
        ["espeak-ng", "-v", "es", "-s", "140", "-w", tmp_path / "a.wav", text], check=True
    )
    spoken, english = (
        gossamer.speech.load(whisper_tiny, **options).transcribe(tmp_path / "a.wav")
        for options in ({}, {"language": "es", "translate": True})
    )
    assert (spoken.language, english.language) == ("es", "es")
    assert "grande" in spoken.text
    assert "my house" in english.text.lower()


@pytest.mark.release
def test_alignment_and_evaluation_take_texts_as_written(
    tiny, whisper_tiny, prompt, tmp_path, capsys
):
    parts = [
        prompt(x)
        for x in ("auth-thankyou", "digits/20", "digits/5", "digits/dollars", "auth-thankyou")
    ]
    soundfile.write(tmp_path / "price.wav", np.concatenate(parts), 8000)
    words = tiny.align(tmp_path / "price.wav", "Thank you! $25. Thank you.").words
    assert [word.text for word in words] == ["Thank", "you!", "$25.", "Thank", "you."]
    ends = np.cumsum([len(part) for part in parts]) / 8000
    assert ends[0] - 0.3 < words[2].start < ends[1] < words[2].end < ends[3] + 0.3
    rows = f"{PATH}\t{TEXT.upper()}\ttest\nprice.wav\tnot scored\ttrain\n"
    (tmp_path / "list.tsv").write_text(f"audio\ttext\tsplit\n{rows}")
    assert main(["evaluate", whisper_tiny, "--data", str(tmp_path / "list.tsv")]) == 0
    assert "word error rate 0.0%" in capsys.readouterr().out


@pytest.mark.release
@pytest.mark.usefixtures("whisper_first_call")
def test_a_number_in_digits_is_scored_as_its_words(
    whisper_tiny, prompt, tmp_path, capsys, monkeypatch
):
    """The transcript is fixed, since "$25" and "25 dollars" are about as likely to the model."""

    def write_price(self, pieces, nbest):
        text = "Thank you. $25. Thank you."
        words = [Word(word, 0.0, 0.1, 1.0) for word in text.split()]
        return [Result([Transcript(text, [], 0.0)], words, "en") for _ in pieces]

    monkeypatch.setattr(recognizer.Whisper, "transcribe", write_price)
    soundfile.write(tmp_path / "price.wav", prompt("auth-thankyou"), 8000)
    for price, is_right in (("twenty five", True), ("twenty six", False)):
        listing = tmp_path / f"{price}.tsv"
        listing.write_text(f"audio\ttext\nprice.wav\tthank you {price} dollars thank you\n")
        assert main(["evaluate", whisper_tiny, "--data", str(listing)]) == 0
        assert ("word error rate 0.0%" in capsys.readouterr().out) == is_right


@pytest.mark.release
def test_word_errors_of_four_bits(tiny, count_word_errors):
    errors, words = count_word_errors(tiny)
    assert words == 136
    assert errors <= 6 + 5  # as measured, and room for weights that another processor rounds


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--language", "Klingon"], "de el en"),
        (["--graph.beam", "9"], "`--graph.beam` is for a hybrid"),
        (["--beam", "0"], "at least 1"),
        (["--runtime", "jax", "--boost", "0", "--words", __file__], "`boost` must be positive"),
        (["--words", "absent.txt"], "absent.txt"),
    ],
)
@pytest.mark.usefixtures("whisper_first_call")
def test_bad_options_get_one_line(whisper_tiny, options, message, capsys):
    assert main(["transcribe", "--model", whisper_tiny, *options, PATH]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


def join(*parts, seconds):
    return np.concatenate([np.pad(part, (0, round(8000 * seconds))) for part in parts])


@pytest.mark.release
@pytest.mark.skipif(shutil.which("espeak-ng") is None, reason="espeak-ng is not installed")
def test_a_second_language_after_a_short_pause_is_kept(tiny, prompt, tmp_path):
    text = "Buenos días. Mi casa es muy grande, y tengo un perro que come mucho todos los días."
    subprocess.run(["espeak-ng", "-v", "es", "-s", "140", "-w", tmp_path / "a", text], check=True)
    mixed = join(audio.read(tmp_path / "a", 8000), prompt("agent-alreadyon"), seconds=0.8)
    words = plain(tiny.transcribe(mixed, 8000).text).split()
    assert {"grande", "casa", "agent", "number"} <= set(words)


@pytest.mark.release
def test_a_phrase_stands_as_often_as_it_was_said(tiny, prompt):
    said = join(*[prompt("conf-full")] * 4, prompt("agent-pass"), seconds=0.6)
    assert plain(tiny.transcribe(said, 8000).text).count("conference") == 4


@pytest.mark.release
def test_a_prompt_sets_the_spelling_also_in_a_batch_and_if_it_is_long(tiny):
    glossary = "Our keys are the Pound Key, the Star Key and the Hash Key."
    assert "Pound Key" not in tiny.transcribe(PATH).text
    assert "Pound Key" in tiny.transcribe(PATH, prompt=glossary).text
    long = "".join(f"This is room {number}. " for number in range(99)) + glossary
    pieces = [Piece(audio.read(PATH, 16_000), Context(prompt=x)) for x in (long, None, glossary)]
    texts = [result.transcripts[0].text for result in tiny.engine.transcribe(pieces, 1)]
    assert texts == [tiny.engine.transcribe([x], 1)[0].transcripts[0].text for x in pieces]
    assert "password" in texts[0]


@pytest.mark.release
def test_a_cut_within_a_sentence_leaves_no_trace(tiny, prompt):
    samples = prompt("agent-incorrect", 16_000)
    engine = dataclasses.replace(tiny.engine, max_seconds=4.5, overlap_seconds=1.5)
    first, second = [*Pipeline(engine, vad=False, language="en").read([samples])][1:]
    assert first.words[-1].text[-1] != "." or second.words[0].text == "Please"
    text = " ".join(word.text for word in first.words + second.words)
    assert "enter your agent number followed by the pound key" in text.replace(",", "")


@pytest.mark.release
def test_speech_that_is_passed_over_is_decoded_again(tiny, prompt, monkeypatch):
    search, calls = recognizer._search.search, []

    def stop_early(decoder, tokens, prefixes, limits, bias):
        calls.append(limits)
        found = search(decoder, tokens, prefixes, [3] if len(calls) < 3 else limits, bias)
        return [[each[0]._replace(is_cut=False)] for each in found]

    monkeypatch.setattr(recognizer._search, "search", stop_early)
    samples = np.concatenate(
        [prompt("agent-pass"), prompt("all-circuits-busy-now"), prompt("conf-full")]
    )
    text = plain(tiny.transcribe(samples, 8000).text)
    assert text.startswith("please enter your password")
    assert text.endswith("conference is full")


@pytest.mark.release
def test_languages_limit_the_detection_of_each_piece(tiny):
    call_waiting = audio.read(PROMPTS / "italian.opus", 16_000, start=24.463, end=25.555)
    english = audio.read(PATH, 16_000)
    pieces = [
        Piece(call_waiting, Context(languages=("it",))),
        Piece(call_waiting, Context(languages=("de", "it"))),
        Piece(english, Context(languages=("it", "en"))),
        Piece(english, Context(languages=("de", "de"))),
    ]
    results = tiny.engine.transcribe(pieces, 1)
    assert [result.language for result in results] == ["it", "it", "en", "de"]


@pytest.mark.release
def test_hotwords_of_a_recording_get_a_beam_and_reach_no_other(tiny, monkeypatch):
    search, beams = recognizer._search.search, []

    def watch(decoder, *others):
        beams.append(decoder.beam)
        return search(decoder, *others)

    monkeypatch.setattr(recognizer._search, "search", watch)
    biases = None, Bias(["PoundKey"], boost=2), None, Bias(["YourPassword"], boost=2)
    pieces = [Piece(audio.read(PATH, 16_000), Context(bias=bias)) for bias in biases]
    texts = [result.transcripts[0].text for result in tiny.engine.transcribe(pieces, 1)]
    assert ["PoundKey" in text for text in texts] == [False, True, False, False]
    assert ["YourPassword" in text for text in texts] == [False, False, False, True]
    assert beams == [1, 4, 4]


@pytest.mark.release
@pytest.mark.usefixtures("whisper_first_call")
def test_hotwords_of_a_recording_join_those_of_the_model(whisper_tiny):
    engine = gossamer.speech.load(whisper_tiny, words=["PoundKey"], boost=2).engine
    piece = Piece(audio.read(PATH, 16_000), Context(bias=Bias(["YourPassword"])))
    (result,) = engine.transcribe([piece], 1)
    assert {"YourPassword", "PoundKey"} <= {word.text.strip(".,") for word in result.words}
