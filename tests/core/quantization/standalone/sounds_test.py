"""A model of sound is told if a file holds more than was read."""

import numpy as np
import pytest
import soundfile

from gossamer.core.quantization.standalone._sounds import SoundReader


@pytest.mark.slow
@pytest.mark.parametrize(("suffix", "subtype"), [("flac", None), ("ogg", "OPUS"), ("mp3", None)])
def test_the_second_of_two_joined_files_is_not_left_out_in_silence(suffix, subtype, tmp_path):
    reader, path = SoundReader(16_000, False, []), tmp_path / f"noise.{suffix}"
    soundfile.write(path, np.random.default_rng(0).normal(0, 0.2, 160_000), 16_000, subtype)
    assert len(reader.prepare(path)) == 160_000
    path.write_bytes(2 * path.read_bytes())
    with pytest.warns(UserWarning, match=r"is read up to 10\.0 s, and its last"):
        reader.prepare(path)
