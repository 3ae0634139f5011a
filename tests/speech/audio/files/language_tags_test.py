"""A language is the same under each of its codes."""

import pytest

from gossamer.speech.audio.files.language_tags import are_same


@pytest.mark.parametrize(
    "tags", ["eng en", "ger deu", "fre fr", "chi zh-hans", "iw heb", "en_us eng-us", "fil fil"]
)
def test_two_spellings_of_one_language_are_the_same(tags):
    first, second = tags.split()
    assert are_same(first, second)
    assert are_same(second, first)


# Several of these begin alike, as Estonian and Spanish do.
@pytest.mark.parametrize(
    "tags", ["eng ger", "est es", "slo slv", "pol por", "fil fin", "yue haw", "pt-br por-pt"]
)
def test_other_languages_and_regions_differ(tags):
    assert not are_same(*tags.split())
