"""Language, task and suppressed tokens, against `generate` of transformers 4.57 and 5.27.

Both gave these tokens for whisper-tiny with the same changes to its files.
"""

import json
import warnings

import pytest

import gossamer
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.hub.whisper_files import open_checkpoint
from gossamer.speech.recognizers.whisper import _search
from gossamer.speech.recognizers.whisper.tokens import WhisperTokens

ENGLISH, GERMAN, SPANISH, ITALIAN = 50259, 50261, 50262, 50274
TRANSLATE, TRANSCRIBE = 50358, 50359
DETECTED = None


def forced(language, task=TRANSCRIBE):
    return {"forced_decoder_ids": [[1, language], [2, task], [3, 50363]]}


@pytest.fixture
def change(whisper_tiny, tmp_path):
    """Gives a folder of whisper-tiny with other settings; None leaves out a setting or the file.

    OpenAI's config.json forces English, and its generation_config.json the task alone.
    """
    original = open_checkpoint(whisper_tiny)
    for name in ("model.safetensors", "tokenizer.json"):
        (tmp_path / name).symlink_to(original.find(name).resolve())

    def write(generation, config):
        for name, changes in {"generation_config.json": generation, "config.json": config}.items():
            if changes is not None:
                settings = original.read_json(name) | changes
                kept = {key: value for key, value in settings.items() if value is not None}
                (tmp_path / name).write_text(json.dumps(kept))
        return tmp_path

    return write


UNFORCED = {"forced_decoder_ids": None}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("generation", "config", "language", "task"),
    [
        ({}, {}, DETECTED, TRANSCRIBE),
        (UNFORCED | {"language": "italian", "task": "transcribe"}, {}, ITALIAN, TRANSCRIBE),
        (UNFORCED | {"language": "it"}, {}, ITALIAN, TRANSCRIBE),
        (UNFORCED | {"language": "italian"}, UNFORCED, ITALIAN, TRANSCRIBE),
        ({"language": "<|de|>"}, {}, GERMAN, TRANSCRIBE),
        ({"language": "Castilian"}, {}, SPANISH, TRANSCRIBE),
        (forced(GERMAN) | {"language": "it"}, {}, ITALIAN, TRANSCRIBE),
        ({"language": "it", "task": "translate"}, {}, ITALIAN, TRANSLATE),
        (forced(GERMAN), {}, GERMAN, TRANSCRIBE),
        (forced(ITALIAN, TRANSLATE), {}, ITALIAN, TRANSLATE),
        (forced(GERMAN) | {"task": "transcribe"}, {}, DETECTED, TRANSCRIBE),
        (UNFORCED, forced(GERMAN), GERMAN, TRANSCRIBE),
        (None, forced(GERMAN), GERMAN, TRANSCRIBE),
        ({}, {"language": "de"}, DETECTED, TRANSCRIBE),
    ],
)
def test_language_and_task(change, generation, config, language, task):
    with warnings.catch_warnings(action="error"):
        tokens = WhisperTokens(open_checkpoint(change(generation, config)))
    assert tokens.languages.get(tokens.language) == language
    assert tokens.prefix("it", translate=tokens.translates) == [50258, ITALIAN, task, 50363]


@pytest.mark.slow
def test_english_that_only_openais_config_forces_is_no_choice_of_the_model(change):
    assert WhisperTokens(open_checkpoint(change(UNFORCED, {}))).language is None
    assert WhisperTokens(open_checkpoint(change(None, {}))).language is None
    assert WhisperTokens(open_checkpoint(change({"language": "en"}, {}))).language == "en"


@pytest.mark.slow
def test_unknown_settings_are_refused(change):
    with pytest.raises(ValueError, match="must be transcribe or translate"):
        WhisperTokens(open_checkpoint(change({"task": "summarize"}, {})))
    with pytest.raises(ValueError, match="is 'klingon', which this model does not know"):
        _ = WhisperTokens(open_checkpoint(change({"language": "klingon"}, {}))).language


@pytest.mark.slow
def test_suppressed_tokens_are_those_of_the_generation_config(change):
    generation = {"suppress_tokens": [5], "begin_suppress_tokens": [7]}
    tokens = WhisperTokens(open_checkpoint(change(generation, {"suppress_tokens": [9]})))
    assert tokens.penalties()[: tokens.end].nonzero()[0].tolist() == [5]
    assert tokens.penalties(is_first=True)[: tokens.end].nonzero()[0].tolist() == [5, 7]


@pytest.mark.release
def test_the_search_begins_with_the_named_language_and_task(change, monkeypatch):
    search, calls = _search.search, []

    def watch(decoder, tokens, prefixes, *others):
        hypotheses = search(decoder, tokens, prefixes, *others)
        calls.append((prefixes[0], hypotheses[0][0].tokens[0]))
        return hypotheses

    def transcribe(generation):
        calls.clear()
        gossamer.speech.load(change(generation, {}), bits=32).transcribe(PROMPTS / "conf-full.flac")
        return calls[0]

    monkeypatch.setattr(_search, "search", watch)
    settings = UNFORCED | {"language": "italian", "task": "translate"}
    prefix, first_token = transcribe(settings)
    assert prefix == [50258, ITALIAN, TRANSLATE, 50363]
    assert transcribe(settings | {"begin_suppress_tokens": [first_token]})[1] != first_token
