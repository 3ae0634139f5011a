"""The texts of data sources, and their second launch."""

import numpy as np
import pytest

from gossamer import speech


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))


def example(text="a", samples=800):
    return {"speech": np.full(samples, 0.25, np.float32), "text": text}


def open_train(source, **options):
    return speech.open_data({"train": source}, **{"source_rate": 8000} | options).train


class Source:
    def __init__(self, changed=(), name="Source(version=1)"):
        self.examples = dict.fromkeys(range(100), example()) | dict(changed)
        self.name, self.reads = name, 0

    def __repr__(self):
        return self.name

    def __len__(self):
        return len(self.examples)

    def __getitem__(self, index):
        self.reads += 1
        return self.examples[index]


@pytest.mark.parametrize("text", [None, float("nan"), np.float32("nan"), np.array(None), 99 * "a"])
def test_a_missing_or_impossible_text_is_refused_or_skipped(text):
    source = [example(), example(text)]
    with pytest.raises(ValueError, match=r"example 1 of train: .*text"):
        open_train(source)
    with pytest.warns(UserWarning, match="Left out 1 of 2"):
        assert open_train(source, on_error="skip").texts == ("a",)


def test_words_and_labels_of_any_type_are_texts():
    texts = ["None", b"nan", np.str_("a"), np.array(b"b"), 7, np.int64(0)]
    assert open_train([*map(example, texts)]).texts == ("none", "nan", "a", "b", "seven", "zero")


@pytest.mark.parametrize(
    ("dtype", "bits"),
    [(np.int16, 16), (np.int32, 16), (np.int64, 16), (np.int32, 32), (np.int64, 32)],
)
def test_integers_are_samples_of_16_or_32_bits(dtype, bits):
    waveform = np.tile([-1, 0.5, 2**-15, 0], 200)
    source = [{"speech": (waveform * 2 ** (bits - 1)).astype(dtype), "text": "a"}]
    np.testing.assert_array_equal(open_train(source)[0].waveform, waveform)


def test_a_vocabulary_may_be_a_list_of_characters():
    source = {"train": [example("b a")]}
    corpus = speech.open_data(source, source_rate=8000, vocabulary=["c", "b", "a", " "])
    assert corpus.vocabulary.characters == (" ", "a", "b", "c")
    for wrong in (["<blank>", "a"], [], 2.9):
        with pytest.raises(ValueError, match=r"`vocabulary` must be .* single characters"):
            speech.open_data(source, source_rate=8000, vocabulary=wrong)


def test_an_impossible_rate_is_refused_by_its_name():
    with pytest.raises(ValueError, match="`source_rate` must be"):
        open_train([example()], source_rate=16)


def test_the_second_launch_reads_little_and_still_counts_what_is_left_out():
    launches = []
    for _ in range(2):
        source = Source({3: example(None), 5: example("b", 1200)})
        with pytest.warns(UserWarning, match="Left out 1 of 100.*\n.*example 3"):
            train = open_train(source, on_error="skip")
        launches.append(
            (source.reads, train.texts, train.seconds.tolist(), [x.name for x in train])
        )
    assert [reads for reads, *_ in launches] == [100, 11]
    assert launches[0][1:] == launches[1][1:]


def test_a_mended_example_comes_back():
    with pytest.warns(UserWarning, match="Left out"):
        open_train(Source({3: example(None)}), on_error="skip")
    assert len(open_train(Source(), on_error="skip")) == 100


@pytest.mark.parametrize(
    "names", [("S(1)", "S(2)"), 2 * ("<S object at 0x7f10>",), 2 * ("S([1, ..., 9])",)]
)
def test_a_source_of_another_name_or_of_a_vague_one_is_read_whole(names):
    open_train(Source(name=names[0]))
    assert open_train(Source({3: example("b")}, names[1])).texts[3] == "b"


def test_other_options_and_a_source_that_changed_throughout_are_read_whole():
    open_train(Source({3: example("é")}))
    assert open_train(Source({3: example("é")}), language="fr").texts[3] == "é"
    assert set(open_train(Source(dict.fromkeys(range(100), example("b")))).texts) == {"b"}


@pytest.mark.parametrize("changed", [example("b"), example(samples=900)])
def test_an_example_that_changed_under_the_same_name_is_never_served_by_the_old_index(changed):
    open_train(Source())
    stale = open_train(Source({3: changed}))
    with pytest.raises(ValueError, match=r"example 3 of train has changed.*open it again"):
        stale[3]
    fresh = open_train(Source({3: changed}))
    assert (fresh.texts[3], fresh.seconds[3]) == (changed["text"], len(changed["speech"]) / 8000)
