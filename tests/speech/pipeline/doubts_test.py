import numpy as np
import pytest

from gossamer.speech.audio import voice_activity
from gossamer.speech.audio.voice_activity import Heard
from gossamer.speech.pipeline._doubts import settle
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.pipeline.pipeline import Pipeline
from gossamer.speech.transcript import Word, of_words

from .reader import one_by_one


def phrase(text, start, confidence):
    words = enumerate(text.split())
    return [Word(x, start + 0.3 * n, start + 0.3 * (n + 1), confidence) for n, x in words]


def result_of(words):
    return Result([of_words(words, -1.0)], words)


def test_where_the_detector_heard_nothing_only_sure_phrases_stay():
    heard, sure = phrase("so unsure here", 0, 0.1), phrase("a sure phrase", 4, 0.9)
    invented = phrase("Thank you.", 7, 0.9) + phrase("an unsure phrase", 9, 0.4)
    settled = settle(result_of(heard + sure + invented), Heard([(0.2, 0.8)], [(0, 1), (4, 12)]))
    assert settled.words == heard + sure
    assert settled.transcripts[0].text == "so unsure here a sure phrase"
    assert settled.skipped == [pytest.approx((5.4, 12))]


def test_heard_speech_without_words_is_decoded_again():
    first, missed, passed_over, last = (phrase("one two three", x, 0.9) for x in (0, 2, 4, 6))
    spans = []

    def decode_again(span):
        spans.append(span)
        return missed + phrase("not so sure", 4, 0.2) if len(spans) == 1 else passed_over

    settled = settle(result_of(first + last), Heard([(0, 7)], [(0, 7)]), decode_again)
    assert spans == [pytest.approx((0.9, 6)), pytest.approx((2.9, 6))]
    assert settled.words == first + missed + passed_over + last


@pytest.mark.slow
@pytest.mark.parametrize("is_live", [False, True])
def test_a_deaf_detector_loses_no_speech_and_steady_sound_is_not_decoded(
    prompt, no_speech, monkeypatch, is_live
):
    monkeypatch.setattr(voice_activity, "_SPARE_DETECTORS", {8000: []})
    monkeypatch.setattr(voice_activity, "_make_detector", lambda _: Deaf())
    speech, lengths = prompt("agent-pass"), []

    def transcribe(waveform, _nbest):
        lengths.append(len(waveform))
        return result_of(phrase("a sure phrase", 0.5, 0.9))

    pipeline = Pipeline(Engine(8000, 20, one_by_one(transcribe)))
    samples = np.concatenate([no_speech["hum"], speech, no_speech["hum"]])
    results = [*(pipeline.follow if is_live else pipeline.read)([samples])]
    assert results[-1].words
    assert 5 < results[-1].start < 6
    assert len(speech) < sum(lengths) < len(speech) + 2 * 8000


class Deaf:
    def reset(self):
        pass

    def process(self, _chunk):
        return 0.0


def test_a_short_phrase_that_stays_empty_is_reported():
    assert settle(result_of([]), Heard([(0.5, 1.3)], [(0.5, 1.3)])).skipped == [(0.5, 1.3)]
    assert not settle(result_of([]), Heard([(0.5, 0.6)], [(0.5, 0.6)])).skipped


def test_a_word_beside_a_gap_is_not_written_twice():
    first, again = phrase("one two three", 0, 0.9), phrase("three four five", 0.7, 0.9)
    settled = settle(result_of(first), Heard([(0, 7)], [(0, 7)]), lambda _: again)
    assert settled.transcripts[0].text == "one two three four five"


@pytest.mark.parametrize("pause", [0.2, 0.8])  # which the detector's spans bridge, or do not
def test_a_short_sentence_that_the_model_drops_is_decoded_again(pause):
    first, dropped = (
        phrase("one two three", 0, 0.9),
        phrase("and four more words", 0.9 + pause, 0.9),
    )
    spans = [(0, 0.9), (dropped[0].start, dropped[-1].end)]
    settled = settle(result_of(first), Heard(spans, spans), lambda _: dropped)
    assert settled.words == first + dropped
    assert not settled.skipped


def test_a_short_sentence_that_stays_without_words_is_reported():
    first, spans = phrase("one two three", 0, 0.9), [(0, 1.5), (3.0, 3.8)]
    assert settle(result_of(first), Heard(spans, spans), lambda _: []).skipped == [(3.0, 3.8)]


def test_a_short_noise_is_neither_decoded_again_nor_reported():
    first, heard = phrase("one two three", 0, 0.9), Heard([(0, 1.2)], [(0, 1.2), (3.0, 4.5)])
    assert not settle(result_of(first), heard, lambda _: pytest.fail("decoded again")).skipped
