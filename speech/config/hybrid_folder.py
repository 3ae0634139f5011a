"""File names in the run folder of a hybrid recognizer, and the bundled ones.

A hybrid is an HMM recognizer with a neural acoustic model. Bundled, or shipped, models are
installed with the package.
"""

from pathlib import Path

PACKED = "hybrid.safetensors"  # the acoustic model and its states
TYING = "tying.json"  # the decision trees alone
LEXICON = "lexicon.txt"  # the training pronunciations
WORDS = "words.arpa"  # n-grams of the training transcripts
GRAPH = "words.graph"  # lexicon, n-grams and states, composed; rebuilt if missing
ALIGNMENT = "alignment.npz"  # the targets of a stage, in its folder

_SHIPPED = Path(__file__).parents[1] / "pretrained"
PRETRAINED = _SHIPPED / "hybrid"  # trained on the voice and vocabulary of the telephone prompts
ENGLISH = _SHIPPED / "english"  # trained on hundreds of speakers


def shipped() -> list[str]:
    """The names of the bundled hybrid recognizers."""
    return sorted(path.parent.name for path in _SHIPPED.glob(f"*/{PACKED}"))


def find(name: str | Path) -> Path | None:
    """The folder of a finished hybrid run, or of a bundled hybrid by name; otherwise None."""
    folder = Path(name)
    if str(name) in shipped() and not (folder / "config.json").exists():
        folder = _SHIPPED / name
    return folder if (folder / PACKED).exists() else None
