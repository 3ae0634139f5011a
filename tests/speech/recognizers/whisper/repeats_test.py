from gossamer.speech.recognizers.whisper._repeats import drop_repeats, has_refrain
from gossamer.speech.transcript import Word


def timed(text, start, step):
    return [Word(x, start + step * n, start + step * (n + 1)) for n, x in enumerate(text.split())]


def test_only_a_copy_without_time_of_its_own_is_dropped():
    first = timed("We call it a bear.", 0, 0.3)
    twice = first + timed("we call it a bear", 1.5, 0.3)
    assert drop_repeats(twice, False) == (twice, False)
    assert drop_repeats(first + timed("we call it a bear", 1.5, 0.01), False) == (first, True)


def test_a_fast_japanese_word_may_come_twice_but_a_sentence_needs_time():
    spoken = timed("朝 の ニ ュ ー ス と 夜 の ニ ュ ー ス を 見 ます", 0, 0.07)
    assert drop_repeats(spoken, False) == (spoken, False)
    invented = timed(" ".join(word.text for word in spoken), 2, 0.02)
    assert drop_repeats(spoken + invented, False) == (spoken, True)


def test_a_refrain_comes_three_times_in_step():
    assert has_refrain(timed("4, Queen of close 4, Queen of Clothes 4. queen of gloves", 0, 1))
    assert not has_refrain(timed("one of the men of the very best of the town", 0, 1))
