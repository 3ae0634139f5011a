"""File names in the run folder of a hybrid recognizer, and the bundled ones."""

from pathlib import Path

PACKED = "hybrid.safetensors"  # the acoustic model and its states
TYING = "tying.json"  # the trees alone
LEXICON = "lexicon.txt"  # the pronunciations that it was trained with
WORDS = "words.arpa"  # n-grams of the training transcripts
GRAPH = "words.graph"  # both of them and the states, composed; made anew where it is missing
ALIGNMENT = "alignment.npz"  # the targets of a stage, in its folder

_SHIPPED = Path(__file__).parents[1] / "pretrained"
PRETRAINED = _SHIPPED / "hybrid"  # knows the voice and the words of the telephone prompts
ENGLISH = _SHIPPED / "english"  # has learned from hundreds of speakers


def shipped() -> list[str]:
    """The names of the hybrid recognizers that ship with gossamer."""
    return sorted(path.parent.name for path in _SHIPPED.glob(f"*/{PACKED}"))


def find(name: str | Path) -> Path | None:
    """The folder of a hybrid recognizer: of a finished run, or of one that ships, by its name.

    Returns:
        None for what is no hybrid.
    """
    folder = Path(name)
    if str(name) in shipped() and not (folder / "config.json").exists():
        folder = _SHIPPED / name
    return folder if (folder / PACKED).exists() else None
