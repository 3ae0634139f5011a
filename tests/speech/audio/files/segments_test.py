"""Many segments of one recording, against reading each by itself."""

import av
import numpy as np
import pytest
import soundfile

from gossamer.speech.audio.files import _packets, mp3, reading, segments
from gossamer.speech.audio.files.reading import AudioError
from gossamer.speech.audio.files.segments import Segment

from .media import encode

pytestmark = pytest.mark.slow

RATE, SECONDS = 16000, 12
CODECS = {"m4a": "aac", "webm": "libopus", "wma": "wmav2"}
SUFFIXES = ["wav", "flac", "ogg", "mp3", *CODECS]


def write(folder, suffix):
    path = folder / f"talk.{suffix}"
    noise = np.random.default_rng(0).uniform(-0.3, 0.3, SECONDS * RATE)
    if suffix == "gsm":  # which cannot seek
        soundfile.write(path, noise, RATE, format="WAV", subtype="GSM610")
    elif suffix in CODECS:
        options = {"movflags": "faststart"} if suffix == "m4a" else {}
        with av.open(str(path), "w", options=options) as container:
            stream = container.add_stream(CODECS[suffix], rate=RATE, layout="mono", bit_rate=32000)
            encode(container, stream, noise)
    else:
        soundfile.write(path, noise, RATE)
    return path


def read(path, *times, checks_end=True, **options):
    wanted = [Segment(start, end, None) for start, end in times]
    found = segments.read(
        path, wanted, 8000, max_seconds=60, whole=True, checks_end=checks_end, **options
    )
    return [result for _, result in sorted(found, key=lambda pair: pair[0])]


def cut_in_half(path):
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2 + 7])
    return path


@pytest.mark.sampled(0, 3)
@pytest.mark.parametrize("suffix", [*SUFFIXES, "gsm"])
def test_each_segment_is_what_reading_it_alone_gives(tmp_path, suffix):
    path = write(tmp_path, suffix)
    times = [(9, 10), (0.5, 6), (1, 2), (None, None), (5.9, 9.2), (None, 1), (11, None), (1, 2)]
    *found, reversed_times, beyond = read(path, *times, (3, 2), (11, 14))
    for (start, end), waveform in zip(times, found, strict=True):
        np.testing.assert_array_equal(waveform, reading.read(path, 8000, start=start, end=end))
    assert "cannot cut" in str(reversed_times)
    assert "cannot cut" in str(beyond)


@pytest.mark.parametrize(
    ("suffix", "module", "name"), [("m4a", _packets, "decode"), ("mp3", mp3, "find_layout")]
)
def test_more_segments_cost_no_more_passes(tmp_path, monkeypatch, suffix, module, name):
    path, passes, original = write(tmp_path, suffix), [], getattr(module, name)
    monkeypatch.setattr(module, name, lambda *a, **k: passes.append(1) or original(*a, **k))
    read(path, (1, 2))
    for_one = len(passes)
    read(path, *((start, start + 1) for start in range(10, 0, -1)))
    assert len(passes) == 2 * for_one > 0


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_of_a_file_that_is_cut_off_only_segments_before_the_cut_are_read(tmp_path, suffix):
    path = cut_in_half(write(tmp_path, suffix))
    early, whole, to_the_end, across = read(path, (0.5, 1.5), (None, None), (2, None), (2, 11))
    assert len(early) == 8000
    assert "cut off" in str(whole)
    assert isinstance(to_the_end, AudioError)
    assert isinstance(across, AudioError)


def test_a_length_that_was_measured_after_the_cut_does_not_hide_it(tmp_path):
    path = cut_in_half(write(tmp_path, "wav"))
    assert "cut off" in str(read(path, (0, soundfile.info(path).duration))[0])


def test_without_checks_a_file_that_is_cut_off_is_read_with_a_warning(tmp_path):
    with pytest.warns(UserWarning, match="cut off after"):
        (waveform,) = read(cut_in_half(write(tmp_path, "wav")), (None, None), checks_end=False)
    assert len(waveform) == pytest.approx(SECONDS * 8000 / 2, abs=20)


@pytest.mark.parametrize("declared", [0x7FFFF000, 0x80000000, 0xFFFFFFFF, 2 * SECONDS * RATE + 44])
def test_a_whole_wave_file_from_a_pipe_or_a_careless_writer_is_read(tmp_path, declared):
    content = (path := write(tmp_path, "wav")).read_bytes()
    path.write_bytes(content[:40] + declared.to_bytes(4, "little") + content[44:])
    assert len(read(path, (None, None))[0]) == SECONDS * 8000


def test_ogg_without_a_closing_page_is_read(tmp_path):
    content = (path := write(tmp_path, "ogg")).read_bytes()
    path.write_bytes(content[: content.rindex(b"OggS")])
    with pytest.warns(UserWarning, match="last page"):
        assert len(read(path, (None, None))[0]) > 8000


@pytest.mark.parametrize("suffix", ["wav", "webm"])
def test_a_segment_may_overshoot_by_half_a_second(tmp_path, suffix):
    path = write(tmp_path, suffix)
    late, too_late, beyond = read(path, (10, SECONDS + 0.3), (10, SECONDS + 0.7), (12.2, 12.3))
    np.testing.assert_array_equal(late, reading.read(path, 8000, start=10))
    assert "cannot cut" in str(too_late)
    assert isinstance(beyond, AudioError)


@pytest.mark.parametrize("suffix", ["wav", "webm"])
def test_without_overshoot_only_the_whole_length_may_be_rounded_up(tmp_path, suffix):
    path = write(tmp_path, suffix)
    rounded, wrong = read(path, (0, SECONDS + 0.05), (1, SECONDS + 0.05), allows_overshoot=False)
    np.testing.assert_array_equal(rounded, reading.read(path, 8000))
    assert "cannot cut" in str(wrong)
