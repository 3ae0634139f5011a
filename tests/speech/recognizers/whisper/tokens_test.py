import pytest

from gossamer.speech.hub import whisper_files
from gossamer.speech.recognizers.whisper.tokens import WhisperTokens
from gossamer.speech.transcript import join_texts


@pytest.fixture(scope="module")
def tokens(whisper_tiny):
    return WhisperTokens(whisper_files.open_checkpoint(whisper_tiny))


@pytest.mark.slow
def test_special_tokens_are_those_of_the_settings(tokens, whisper_tiny):
    settings = whisper_files.open_checkpoint(whisper_tiny).read_json("generation_config.json")
    assert {f"<|{code}|>": x for code, x in tokens.languages.items()} == settings["lang_to_id"]
    assert tokens.prefix("de", translate=True) == [50258, 50261, 50358, 50363]
    assert tokens.language is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("It's $3,400.50, isn't it?", 4),
        ("¿Qué tal, Zoë?", 3),
        ("Привет, мир", 2),
        ("我爱鑫鑫。你好", 5),
    ],
)
def test_words_give_the_text_again(tokens, text, number):
    ids = tokens.tokenizer.encode(f" {text}", add_special_tokens=False).ids
    words = [word for word, *_ in tokens.split_words(ids)]
    assert join_texts(words) == text
    assert len(words) == number
