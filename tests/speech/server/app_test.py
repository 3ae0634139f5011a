"""The routes, as the official client sees them."""

import contextlib
import dataclasses
import http.client
import io
import json
import re
import shutil
import threading
import time
import warnings
from importlib.resources import files
from pathlib import Path
from typing import get_args

import numpy as np
import openai
import pytest
import soundfile
from openai.types import AudioModel, AudioResponseFormat
from openai.types.audio import TranscriptionInclude, TranslationCreateParams
from openai.types.audio.transcription_create_params import TranscriptionCreateParams

from gossamer import speech
from gossamer.core.guards import limits
from gossamer.speech import audio
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.server import forms
from gossamer.speech.server.settings import Access
from gossamer.speech.transcript import Word, of_words

RECORDING = Path(str(files("gossamer.speech") / "prompts/agent-pass.flac"))
TEXT = "please enter your password followed by the pound key"
ROUTE = "/v1/audio/transcriptions"
FORM_TYPE = {"content-type": "multipart/form-data; boundary=b"}

GUIDE = Path(__file__).parents[3] / "docs/server.md"

# The client marks its method for translations as deprecated.
pytestmark = pytest.mark.filterwarnings("ignore:deprecated$:DeprecationWarning")


def ask(client, **fields):
    return client.audio.transcriptions.create(
        **{"model": "gpt-transcribe", "file": RECORDING} | fields
    )


def noise_file(seconds):
    file = io.BytesIO()
    samples = np.random.default_rng(0).uniform(-0.3, 0.3, 8000 * seconds)
    soundfile.write(file, samples, 8000, format="WAV")
    return file.getvalue()


def scripted(say, **abilities):
    """An engine of pieces up to 2 s, each of which is the word that `say` returns for it."""

    def transcribe(pieces, nbest):
        words = [Word(say(piece), 0.1, 0.5) for piece in pieces]
        return [Result([of_words([word], 0.0)], [word], "ja") for word in words]

    return Engine(8000, 2.0, transcribe, **abilities)


def connect(client):
    url = client.base_url
    return contextlib.closing(http.client.HTTPConnection(url.host, url.port, timeout=60))


def wait_for_requests(client, number):
    """Waits until so many places of the queue are taken."""
    with connect(client) as connection:
        for _ in range(6000):
            connection.request("GET", "/health")
            if json.load(connection.getresponse()) == {"status": "ok", "requests": number}:
                return
            time.sleep(0.01)
    pytest.fail(f"the server never had {number} request(s)")


@pytest.mark.slow
def test_each_format_holds_what_the_library_transcribes(serve, prompts_recognizer):
    client, expected = serve(), prompts_recognizer.transcribe(RECORDING)
    seconds = soundfile.info(RECORDING).duration
    plain = ask(client, model="a/b", language="de", prompt="ignored", temperature=0.2)
    assert (plain.text, plain.usage.seconds) == (TEXT, np.ceil(seconds))
    assert ask(client, response_format="text") == f"{TEXT}\n"
    for name in ("srt", "vtt"):
        assert ask(client, response_format=name) == expected.format(name)

    both = ["word", "segment"]
    verbose = ask(client, response_format="verbose_json", timestamp_granularities=both)
    assert verbose.duration == pytest.approx(seconds, abs=1e-3)
    assert "".join(segment.text for segment in verbose.segments) == verbose.text == TEXT
    assert all(-1 < segment.avg_logprob < 0 for segment in verbose.segments)
    assert [(word.word, word.start, word.end) for word in verbose.words] == [
        (word.text, round(word.start, 3), round(word.end, 3)) for word in expected.words
    ]


@pytest.mark.slow
def test_wrong_requests_name_their_field(serve, caplog):
    client = serve()
    for status, name, fields in [
        (404, "model", {"model": "openai/whisper-base"}),
        (400, "model", {"model": ""}),
        (400, "file", {"file": b""}),
        (400, "file", {"file": b"no sound" * 100}),
        (400, "response_format", {"response_format": "diarized_json"}),
        (400, "temperature", {"temperature": "nan"}),
        (400, "stream", {"stream": True, "response_format": "srt"}),
        (400, "timestamp_granularities", {"timestamp_granularities": ["word"]}),
        (400, "timestamp_granularities", {"timestamp_granularities": ["phone"]}),
        (400, None, {"prompt": "a" * 70_000}),
    ]:
        with pytest.raises(openai.APIStatusError) as caught:
            ask(client, **fields)
        error = caught.value
        assert (error.status_code, error.param, error.type) == (
            status,
            name,
            "invalid_request_error",
        )
    with pytest.raises(openai.BadRequestError, match="does not translate"):
        client.audio.translations.create(model="whisper-1", file=RECORDING)
    with pytest.raises(openai.NotFoundError, match="there is no route POST"):
        client.embeddings.create(model="whisper-1", input="a")
    with connect(client) as connection:
        for body, headers in [(b"{}", {}), (b"junk", FORM_TYPE), (b"--b--\r\n", FORM_TYPE)]:
            connection.request("POST", ROUTE, body, headers)
            response = connection.getresponse()
            assert (response.status, list(json.load(response))) == (400, ["error"])
    wait_for_requests(client, 0)
    assert not caplog.text  # clients cannot fill the log


@pytest.mark.slow
def test_language_prompt_and_task_reach_the_engine(serve):
    def find_language(written):
        if written != "ja":
            raise ValueError(written)
        return written

    def say(piece):
        return f"{piece.context.language},{piece.context.prompt},{piece.context.translate}"

    engine = scripted(say, find_language=find_language, takes_prompt=True, translates=True)
    client = serve(engine, vad=False)
    fields = {"file": noise_file(1), "prompt": "東京", "response_format": "verbose_json"}
    answer = ask(client, language="ja", **fields)
    assert (answer.text, answer.language, answer.words) == ("ja,東京,False", "japanese", None)
    assert ask(client, language="de", **fields).text == "None,東京,False"
    answer = client.audio.translations.create(model="whisper-1", **fields)
    assert (answer.text, answer.language) == ("None,東京,True", "english")
    with pytest.raises(openai.BadRequestError, match="ISO 639-1"):
        ask(client, language="klingon", **fields)


@pytest.mark.slow
def test_a_key_guards_all_but_health(serve):
    client = serve(key="secret")
    assert {model.id for model in client.models.list()} >= {"a/b", *get_args(AudioModel)}
    assert client.models.retrieve("a/b").id == "a/b"
    stranger = client.with_options(api_key="secre")
    for request in (stranger.models.list, lambda: stranger.models.retrieve("a/b")):
        with pytest.raises(openai.AuthenticationError, match="key is missing or wrong"):
            request()
    with pytest.raises(openai.AuthenticationError):
        ask(stranger)
    wait_for_requests(client, 0)


@pytest.mark.slow
def test_limits_of_bytes_and_seconds(serve):
    client = serve(max_bytes=50_000, max_seconds=1.5)
    for seconds, code in [(2, "audio_too_long"), (100, "request_too_large")]:
        with pytest.raises(openai.APIStatusError) as caught:
            ask(client, file=noise_file(seconds))
        assert (caught.value.status_code, caught.value.code) == (413, code)
    with connect(client) as connection:  # the body never comes
        connection.request("POST", ROUTE, headers=FORM_TYPE | {"content-length": "50001"})
        assert connection.getresponse().status == 413
    with connect(client) as connection:  # chunks, of no declared size
        head = b'--b\r\ncontent-disposition: form-data; name="file"; filename="a"\r\n\r\n'
        connection.request("POST", ROUTE, iter([head, bytes(50_000)]), FORM_TYPE)
        assert connection.getresponse().status == 413


@pytest.mark.slow
def test_an_upload_that_breaks_off_or_stalls_frees_its_place(serve, monkeypatch):
    client, headers = serve(max_requests=1), FORM_TYPE | {"content-length": "1000"}
    with connect(client) as connection:
        connection.request("POST", ROUTE, b"--b\r\n", headers)
        wait_for_requests(client, 1)
        with pytest.raises(openai.RateLimitError, match="--max-requests"):
            ask(client)
    wait_for_requests(client, 0)
    monkeypatch.setattr(limits, "STALL_SECONDS", 0.01)
    with connect(client) as connection:
        connection.request("POST", ROUTE, b"--b\r\n", headers)
        assert connection.getresponse().status == 408
    wait_for_requests(client, 0)


@pytest.mark.slow
def test_events_come_before_the_end_and_a_client_that_leaves_frees_its_place(serve):
    turns = threading.Semaphore(1)  # pieces that the engine may finish
    client = serve(scripted(lambda piece: str(turns.acquire(timeout=100))), vad=False)
    with ask(client, file=noise_file(8), stream=True) as events:
        assert next(events).delta == "True"
        wait_for_requests(client, 1)
    wait_for_requests(client, 0)  # although the engine is still held
    turns.release(100)
    *deltas, done = ask(client, file=noise_file(8), stream=True)
    assert len(deltas) > 1
    assert done.type == "transcript.text.done"
    whole = ask(client, file=noise_file(8)).text
    assert "".join(event.delta for event in deltas) == done.text == whole


@pytest.mark.slow
def test_a_failure_of_the_engine_is_told_without_its_details(serve, prompts_recognizer, caplog):
    failures = [ValueError("private"), ValueError("private")]

    def transcribe(pieces, nbest):
        if failures:
            raise failures.pop()
        return prompts_recognizer.engine.transcribe(pieces, nbest)

    client = serve(dataclasses.replace(prompts_recognizer.engine, transcribe=transcribe))
    with pytest.raises(openai.InternalServerError, match="its log tells why"):
        ask(client)
    with pytest.raises(openai.APIError, match="its log tells why"):
        list(ask(client, stream=True))
    assert ask(client).text == TEXT
    assert "ValueError: private" in caplog.text


@pytest.mark.slow
@pytest.mark.checkout
def test_the_example_of_the_guide(serve, tmp_path, monkeypatch, capsys):
    page = GUIDE.read_text(encoding="utf-8")
    (code,) = re.findall(r"^```py\n(.*?)^```", page, re.M | re.S)
    code, count = re.subn(r"http://127\.0\.0\.1:8000/v1", str(serve().base_url), code)
    assert count == 1
    shutil.copy(RECORDING, tmp_path / "recording.wav")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("no_proxy", "*")
    names = {}
    exec(code, names)
    names["client"].close()
    assert capsys.readouterr().out.endswith(f" key\n{TEXT}")


@pytest.mark.checkout
def test_the_guide_has_a_row_for_each_field_of_the_package_openai():
    first_cells = re.findall(r"^\| (.*?) \|", GUIDE.read_text(encoding="utf-8"), re.M)
    documented = set(re.findall(r"`(\w+)(?:\[\])?`", " ".join(first_cells)))
    for request_type in (*get_args(TranscriptionCreateParams), TranslationCreateParams):
        assert set(request_type.__annotations__) <= documented


def test_each_choice_of_the_package_openai_is_known():
    assert set(get_args(AudioResponseFormat)) <= {*forms.FORMATS, "diarized_json"}
    assert set(get_args(TranscriptionInclude)) <= set(forms.INCLUDES)


@pytest.mark.slow
def test_each_model_of_the_package_openai_is_served_and_by_an_option_any(serve):
    client = serve()
    for name in get_args(AudioModel):
        assert ask(client, model=name).text == TEXT
        assert client.models.retrieve(name).id == name
    client = serve(access=Access(any_model=True))
    assert ask(client, model="Systran/faster-whisper-small").text == TEXT
    assert ask(client, model="").text == TEXT


@pytest.mark.slow
def test_languages_and_keywords_reach_the_engine(serve):
    def find_language(written):
        if written not in ("it", "ja"):
            raise ValueError(written)
        return written

    def say(piece):
        context = piece.context
        return f"{context.language},{context.languages},{context.bias and context.bias.entries}"

    client = serve(scripted(say, find_language=find_language, takes_words=True), vad=False)
    file = noise_file(1)
    answer = ask(client, file=file, languages=["it", "de", "ja"], keywords=["Ada  Byron", "?", ""])
    assert answer.text == "None,('it', 'ja'),['Ada Byron']"
    assert answer.warnings == ["`languages` names de, which this model does not know."]
    assert [language.code for language in answer.languages] == ["ja"]
    answer = ask(client, file=file, language="ja", languages=["it"])
    assert answer.text == "ja,(),None"
    assert "send only one" in answer.warnings[0]
    for name, value in [("languages", "it-IT,ja"), ("keywords", "a" * 201), ("keywords", "ﷺ" * 20)]:
        with pytest.raises(openai.BadRequestError, match="once for each") as caught:
            ask(client, file=file, **{name: [value]})
        assert caught.value.param == name


@pytest.mark.release
@pytest.mark.usefixtures("whisper_first_call")
def test_whisper_obeys_languages_and_keywords(serve, whisper_tiny):
    client, file = serve(speech.load(whisper_tiny).engine), io.BytesIO()
    call_waiting = audio.read(RECORDING.with_name("italian.opus"), 16_000, start=24.463, end=25.555)
    soundfile.write(file, call_waiting, 16_000, format="WAV")
    answer = ask(client, file=file.getvalue(), languages=["it"])
    assert answer.text == ask(client, file=file.getvalue(), language="it").text
    assert [language.code for language in answer.languages] == ["it"]
    assert "Pound Key" in ask(client, keywords=["Pound Key"]).text
    assert "Pound Key" not in ask(client).text


@pytest.mark.slow
def test_a_field_without_effect_costs_a_warning_and_not_the_transcript(serve):
    client = serve(scripted(lambda _piece: "word"), vad=False)
    for name, value in {
        "language": "de",
        "languages": ["de", "en"],
        "prompt": "Names.",
        "keywords": ["Ada"],
        "include": ["phones"],
        "known_speaker_names": ["agent"],
        "known_speaker_references": ["data:audio/wav;base64,AAAA"],
    }.items():
        answer = ask(client, file=noise_file(1), **{name: value})
        (warning,) = answer.warnings
        assert (answer.text, warning.split()[0]) == ("word", f"`{name}`")
    for strategy in ("auto", {"type": "server_vad", "threshold": 0.5}):
        answer = ask(client, file=noise_file(1), chunking_strategy=strategy, temperature=0.5)
        assert (answer.text, answer.model_extra) == ("word", {})


@pytest.mark.slow
def test_logprobs_spell_the_text(serve):
    client, twice = serve(), io.BytesIO()
    soundfile.write(
        twice, np.tile(np.pad(audio.read(RECORDING, 8000), 9000), 2), 8000, format="WAV"
    )
    fields = {"file": twice.getvalue(), "include": ["logprobs"]}
    *deltas, done = ask(client, stream=True, **fields)
    assert len(deltas) > 1
    assert all("".join(word.token for word in delta.logprobs) == delta.delta for delta in deltas)
    for answer in (ask(client, **fields), done):
        assert "".join(word.token for word in answer.logprobs) == answer.text
        assert all(word.logprob <= 0 for word in answer.logprobs)
    assert "json" in ask(client, response_format="verbose_json", **fields).warnings[0]


@pytest.mark.slow
def test_each_request_is_told_its_own_warnings_in_every_format(serve, caplog):
    def say(piece):
        if piece.context.prompt:
            warnings.warn_explicit("unsure of 東京", UserWarning, speech.__file__, 1)
        return "word"

    client = serve(scripted(say, takes_prompt=True), vad=False)
    fields = {"file": noise_file(2)[:20_000], "prompt": "unsure"}
    expected = ask(client, **fields).warnings
    assert expected[0].startswith("file: is cut off")
    assert expected[1:] == ["unsure of 東京"]
    for name in forms.FORMATS:
        create = client.audio.transcriptions.with_raw_response.create
        headers = create(model="gpt-transcribe", response_format=name, **fields).headers
        assert json.loads(headers["x-gossamer-warnings"]) == expected
    assert list(ask(client, stream=True, **fields))[-1].warnings == expected
    assert ask(client, file=noise_file(1)).model_extra == {}
    assert not caplog.text


@pytest.mark.slow
def test_loud_sound_without_words_is_warned_of(serve):
    def hear_nothing(pieces, nbest):
        return [Result([of_words([], 0.0)], []) for _ in pieces]

    client = serve(Engine(8000, 10.0, hear_nothing))
    for answer in (ask(client), list(ask(client, stream=True))[-1]):
        assert (answer.text, answer.languages) == ("", [])
        assert "of loud sound gave no words" in answer.warnings[0]


@pytest.mark.slow
def test_an_upload_has_a_deadline_although_it_never_stalls(serve, monkeypatch):
    monkeypatch.setattr(limits, "STALL_SECONDS", 1000)
    client = serve(upload_timeout=0.01)
    with connect(client) as connection:
        connection.request("POST", ROUTE, b"--b\r\n", FORM_TYPE | {"content-length": "1000"})
        response = connection.getresponse()
        assert response.status == 408
        assert "--upload-timeout" in json.load(response)["error"]["message"]
    wait_for_requests(client, 0)


@pytest.mark.slow
def test_requests_share_the_room_for_temporary_files(serve):
    entered, released = threading.Event(), threading.Event()

    def say(_piece):
        entered.set()
        return str(released.wait(100))

    # 20 s need 0.96 MB while they are decoded, and 0.64 MB afterwards.
    client = serve(scripted(say), vad=False, max_seconds=20, max_temporary_bytes=1_200_000)
    with ask(client, file=noise_file(20), stream=True) as events:
        assert entered.wait(60)
        with pytest.raises(openai.RateLimitError, match="--max-temporary-bytes"):
            ask(client, file=noise_file(20))
        released.set()
        list(events)
    wait_for_requests(client, 0)
    assert ask(client, file=noise_file(20)).text
    with pytest.raises(openai.APIStatusError, match="--max-temporary-bytes") as caught:
        ask(client, file=bytes(1_300_000))
    assert caught.value.status_code == 413
