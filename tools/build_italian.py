"""Rebuilds ``speech/prompts/italian*``, which the demo adapts to, from Debian's packages.

    apt-get install asterisk-core-sounds-it-wav asterisk-core-sounds-it
    python tools/build_italian.py

It takes the prompts of up to 4 s and of two or more words whose text is what the voice says: no
digits, no remarks in brackets.  Of prompts with the same words one is kept, so no text of the test
split is trained on.  They are joined into one file of Opus, to keep the package small.

The prompts of 4 to 9 s form a second list, `italian-long`, on which the demo is scored. Choose no
setting on these: that is what the test rows of the first list are for.
"""

import argparse
import gzip
import hashlib
import re
from pathlib import Path

import numpy as np
import soundfile

PROMPTS = Path(__file__).parents[1] / "speech" / "prompts"
RATE, GAP = 8000, 0.1  # Hz, s
SHORT, LONG = 4.0, 9.0  # the most seconds of a prompt in each list
TEST_SHARE = 0.25

Prompt = tuple[str, str, str, np.ndarray]  # its name, split, text and sound


def main() -> None:
    """Writes both lists, each with its sound."""
    parser = argparse.ArgumentParser(description="Rebuilds the Italian prompts.")
    parser.add_argument("--root", type=Path, default=Path("/"), help="where the packages are")
    share = parser.parse_args().root / "usr" / "share"
    listed = (share / "doc/asterisk-core-sounds-it/core-sounds-it.txt.gz").read_bytes()
    texts = re.findall(r"(?m)^([\w/-]+): *([^\d\[(<*#:\n]+?)\s*$", gzip.decompress(listed).decode())
    short, long = {}, {}  # by their words
    for name, text in texts:
        path = share / "asterisk/sounds/it_IT_m_Carlo" / f"{name}.wav"
        words = " ".join(re.findall(r"\w+", text.lower()))
        if not path.exists() or " " not in words or "beep" in words:
            continue
        sound = soundfile.read(path)[0]
        if len(sound) <= SHORT * RATE:
            is_test = hashlib.sha256(words.encode()).digest()[0] < 256 * TEST_SHARE
            short.setdefault(words, (name, "test" if is_test else "train", text, sound))
        elif len(sound) <= LONG * RATE:
            long.setdefault(words, (name, "test", text, sound))
    write("italian", [*short.values()])
    write("italian-long", [prompt for words, prompt in long.items() if words not in short])


def write(stem: str, prompts: list[Prompt]) -> None:
    """Writes a list, and one file with the sounds of all its prompts."""
    sounds, lines = [], ["name\taudio\tsplit\tstart\tend\tlanguage\ttext"]
    for name, split, text, sound in prompts:
        start = sum(map(len, sounds)) / RATE
        times = f"{start:.3f}\t{start + len(sound) / RATE - 0.001:.3f}"
        lines.append(f"{name}\t{stem}.opus\t{split}\t{times}\tit\t{text.strip('.… ')}")
        sounds.append(np.pad(sound, (0, round(GAP * RATE))))
    options = {"format": "OGG", "subtype": "OPUS", "compression_level": 0.98}
    with soundfile.SoundFile(PROMPTS / f"{stem}.opus", "w", RATE, 1, **options) as file:
        for sound in sounds:
            file.write(sound)
    (PROMPTS / f"{stem}.tsv").write_text("\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
