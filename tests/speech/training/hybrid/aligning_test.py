"""From a manifest of tones to words, by public calls: alignment, batches, search and files."""

import dataclasses

import jax
import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.speech.graphs import arpa, ngram
from gossamer.speech.graphs.hmm import tying

PITCHES = {"a": 400, "b": 1800}
TRAINING = ["ab", "ba", "a", "b", "ab ba", "ba ab", "ab", "ba"]
TONE, PAUSE = 15, 5  # frames of 160 samples


def speak(text):
    """A tone for each letter, and a pause around each word."""
    time = np.arange(160 * TONE) / 8000
    parts = [
        np.zeros(160 * PAUSE) if x == " " else 0.3 * np.sin(2 * np.pi * PITCHES[x] * time)
        for x in f" {text} "
    ]
    sound = np.concatenate(parts)
    return sound + np.random.default_rng(len(text)).normal(scale=1e-3, size=len(sound))


@pytest.fixture(scope="module")
def manifest(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tones")
    rows = [(text, "train") for text in TRAINING] + [("ba", "dev"), ("ab ab", "test")]
    lines = ["audio\ttext\tsplit\n"]
    for number, (text, split) in enumerate(rows):
        soundfile.write(folder / f"{number}.wav", speak(text), 8000)
        lines.append(f"{number}.wav\t{text}\t{split}\n")
    (folder / "tones.tsv").write_text("".join(lines))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TFDS_DATA_DIR", str(folder / "prepared"))
        yield folder / "tones.tsv"


@pytest.fixture(scope="module")
def corpus(manifest):
    return speech.open_data(manifest)


@pytest.fixture(scope="module")
def alignment(corpus):
    return speech.align_frames(corpus, num_pdfs=6, lexicon="graphemic")


def states_of(alignment, letter):
    return {pdf for tree in alignment.tying.trees[letter] for pdf in tying.leaves(tree)}


def as_logits(targets, alignment):
    return 30 * np.eye(alignment.num_pdfs, dtype=np.float32)[targets]


@pytest.mark.parametrize("speed", [1.0, 0.7, 1.4])
def test_the_targets_of_a_batch_are_the_tones_of_its_features(corpus, alignment, speed):
    options = {"batch_size": 4, "num_devices": 2, "num_buckets": 1, "speed": (speed, speed)}
    batch = next(speech.batches(corpus, alignment=alignment, **options))
    _, paddings = jax.jit(speech.features.extract)(
        batch["waveform"], waveform_paddings=batch["waveform_paddings"]
    )
    np.testing.assert_array_equal(batch["target_paddings"], paddings)
    for row in np.ndindex(2, 2):
        end = 0
        for letter in f" {corpus.train.texts[batch['index'][row]]}":
            end += PAUSE if letter == " " else TONE
            if letter != " ":
                # A slowed recording is never longer than its bucket, so measure its speed.
                seconds = np.sum(batch["waveform_paddings"][row] == 0) / 8000
                stretch = seconds / corpus.train.seconds[batch["index"][row]]
                middle = round((end - TONE / 2) * stretch)
                assert batch["targets"][row][middle] in states_of(alignment, letter)


def test_the_search_reads_the_targets_back_whatever_is_padded(corpus, alignment):
    batch = next(speech.batches(corpus, batch_size=8, num_devices=2, alignment=alignment))
    logits, paddings = as_logits(batch["targets"], alignment), batch["target_paddings"]
    logits[paddings == 1] = np.nan
    paddings[0, 0] = 1
    expected = [corpus.train.texts[index] for index in batch["index"].flat]
    assert speech.WordDecoder(alignment).decode(logits, paddings) == ["", *expected[1:]]


def test_a_narrow_beam_loses_a_text_that_starts_badly(alignment):
    spoken, other = (alignment.targets[TRAINING.index(text)] for text in ("a", "b"))
    logits = as_logits(spoken, alignment)
    logits[PAUSE] = as_logits(other, alignment)[PAUSE + 1]  # one frame sounds like "b"
    decoder = speech.WordDecoder(alignment)
    assert decoder.decode(logits, beam=50) == ["a"]
    assert decoder.decode(logits, beam=1) != ["a"]
    with pytest.raises(ValueError, match="`beam` must be positive, got 0"):
        decoder.decode(logits, beam=0)


@pytest.mark.slow
def test_only_a_language_model_brings_new_words(alignment, tmp_path):
    spoken = alignment.targets[TRAINING.index("ab")]
    logits = as_logits(np.concatenate([spoken[:-PAUSE], spoken[PAUSE:]]), alignment)
    arpa.write_arpa(tmp_path / "words.arpa", ngram.train(["abab", "b"]))
    decoder = speech.WordDecoder(alignment, language_model=tmp_path / "words.arpa")
    assert decoder.decode(logits) == ["abab"]
    assert speech.WordDecoder(alignment).decode(logits) == ["ab ab"]


@pytest.mark.slow
def test_a_recording_that_is_too_short_for_its_text_is_padding(manifest):
    path = manifest.with_name("short.tsv")
    path.write_text(manifest.read_text() + f"2.wav\t{'ab' * 8}\ttrain\n")
    corpus = speech.open_data(path)
    with pytest.warns(UserWarning, match="1 of 9 recordings do not fit their texts"):
        alignment = speech.align_frames(corpus, num_pdfs=6, lexicon="graphemic")
    batch = next(speech.batches(corpus, batch_size=9, num_buckets=1, alignment=alignment))
    is_empty = batch["target_paddings"].all(axis=1)
    assert [corpus.train.texts[index] for index in batch["index"][is_empty]] == ["ab" * 8]


def test_bad_input_is_refused(corpus, alignment):
    with pytest.raises(ValueError, match="`alignment` is not of the split dev"):
        speech.batches(corpus, "dev", batch_size=1, alignment=alignment)
    with pytest.raises(
        ValueError, match=r"`logits` must be \[..., frames, \d\] .* got \(1, 4, 7\)"
    ):
        speech.WordDecoder(alignment).decode(np.zeros((1, 4, 7)))
    with pytest.raises(ValueError, match="leave out `num_pdfs` and `lexicon`"):
        speech.align_frames(corpus, num_pdfs=6, model="hybrid")
    with pytest.raises(ValueError, match="must be the folder of a hybrid"):
        speech.align_frames(corpus, model="prompts")
    with pytest.raises(ValueError, match="no texts to train on"):
        speech.align_frames(dataclasses.replace(corpus, train=corpus.train[:0]))
