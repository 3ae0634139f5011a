"""Which pairs a finished run may be scored on, after its table was edited or has grown.

A corrected sentence, or an edited column `split`, can move a training pair into the test split. So
a run folder lists hashes of the source texts that the run held out for its test.
"""

import hashlib
import json
from pathlib import Path

from ...core.files import whole_file
from ...core.runs import data_digest
from .parallel import Pair, ParallelText

FILE = "test_sources.json"
_TRAINING, _TEST = "training pairs", "pairs for tests"
_DIGITS = 16  # of a hexadecimal hash; 64 bits do not collide by chance


def digest(text: ParallelText) -> data_digest.Digests:
    """Digests a run's pairs."""
    return data_digest.digest({_TRAINING: text.train, "pairs for dev": text.dev, _TEST: text.test})


def record(folder: Path, text: ParallelText) -> None:
    """Notes which source texts the run in a folder holds out for its test."""
    whole_file.write_text(folder / FILE, json.dumps([*map(_hash_source, text.test)]) + "\n")


def select_test_pairs(folder: Path, text: ParallelText) -> list[Pair]:
    """Returns the test pairs of `text` that the run in a folder cannot have learned.

    Raises:
        ValueError: if no such pair is known.
    """
    earlier, today = data_digest.read(folder), digest(text)
    # No source text stands in two splits, so it suffices that one of the two is unchanged.
    is_clean = not earlier or any(earlier.get(part) == today[part] for part in (_TRAINING, _TEST))
    recorded = json.loads((folder / FILE).read_bytes()) if (folder / FILE).exists() else []
    held_out = set(recorded)
    pairs = [pair for pair in text.test if is_clean or _hash_source(pair) in held_out]
    if not pairs:
        raise ValueError(
            f"{text.name} has changed since the run in {folder} began, which may have learned "
            "its test pairs. Put the data back as they were, or train anew with another `--run`."
        )
    data_digest.tell(folder, today)
    return pairs


def _hash_source(pair: Pair) -> str:
    return hashlib.sha256(pair.source.encode()).hexdigest()[:_DIGITS]
