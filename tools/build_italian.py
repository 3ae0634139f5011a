"""Rebuilds ``speech/prompts/italian.*``, which the demo adapts to, from Debian's packages.

    apt-get install asterisk-core-sounds-it-wav asterisk-core-sounds-it
    python tools/build_italian.py

It takes the prompts of up to 4 s and of two or more words whose text is what the voice says: no
digits, no remarks in brackets.  Of prompts with the same words one is kept, so no text of the test
split is trained on.  They are joined into one file of Opus, to keep the package small.
"""

import argparse
import gzip
import hashlib
import re
from pathlib import Path

import numpy as np
import soundfile

PROMPTS = Path(__file__).parents[1] / "speech" / "prompts"
RATE, LONGEST, GAP = 8000, 4.0, 0.1  # Hz, s, s
TEST_SHARE = 0.25


def main() -> None:
    """Writes both files."""
    parser = argparse.ArgumentParser(description="Rebuilds the Italian prompts.")
    parser.add_argument("--root", type=Path, default=Path("/"), help="where the packages are")
    share = parser.parse_args().root / "usr" / "share"
    listed = (share / "doc/asterisk-core-sounds-it/core-sounds-it.txt.gz").read_bytes()
    texts = re.findall(r"(?m)^([\w/-]+): *([^\d\[(<*#:\n]+?)\s*$", gzip.decompress(listed).decode())
    sounds, lines, seen = [], ["name\taudio\tsplit\tstart\tend\tlanguage\ttext"], set()
    for name, text in texts:
        path = share / "asterisk/sounds/it_IT_m_Carlo" / f"{name}.wav"
        words = " ".join(re.findall(r"\w+", text.lower()))
        if not path.exists() or " " not in words or words in seen or "beep" in words:
            continue
        if len(sound := soundfile.read(path)[0]) > LONGEST * RATE:
            continue
        seen.add(words)
        split = "test" if hashlib.sha256(words.encode()).digest()[0] < 256 * TEST_SHARE else "train"
        start = sum(map(len, sounds)) / RATE
        times = f"{start:.3f}\t{start + len(sound) / RATE - 0.001:.3f}"
        lines.append(f"{name}\titalian.opus\t{split}\t{times}\tit\t{text.strip('.… ')}")
        sounds.append(np.pad(sound, (0, round(GAP * RATE))))
    options = {"format": "OGG", "subtype": "OPUS", "compression_level": 0.98}
    with soundfile.SoundFile(PROMPTS / "italian.opus", "w", RATE, 1, **options) as file:
        for sound in sounds:
            file.write(sound)
    (PROMPTS / "italian.tsv").write_text("\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
