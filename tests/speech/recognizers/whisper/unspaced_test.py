from gossamer.speech.recognizers.whisper._unspaced import join_to_words


def test_tokens_of_one_word_are_joined():
    tokens = ["朝", "の", "ニ", "ュー", "ス", "を", "見", "ます。", "OK"]
    spans = [(text, place, place + 1, place + 1) for place, text in enumerate(tokens)]
    words = [("朝の", 0, 2, 2), ("ニュースを", 2, 6, 6), ("見ます。", 6, 8, 8), spans[-1]]
    assert join_to_words(spans, "ja") == words
    assert join_to_words(spans, "km") == spans
