"""Files of public models on the Hugging Face hub.

The models that gossamer names itself are pinned to a revision, for reproducible results. A pinned
file that is in the cache opens offline.
"""

from pathlib import Path

import huggingface_hub

_REVISIONS = {
    "distilbert/distilbert-base-uncased-finetuned-sst-2-english": (
        "714eb0fa89d2f80546fda750413ed43d93601a13"
    ),
    "HuggingFaceTB/SmolLM2-135M-Instruct": "12fd25f77366fa6b3b4b768ec3050bf629380bac",
    "openai/whisper-base": "e37978b90ca9030d5170a5c07aadb050351a65bb",
    "openai/whisper-tiny": "169d4a4341b33bc18d8881c4b69c2e104e1cc0af",
    "sentence-transformers/all-MiniLM-L6-v2": "1110a243fdf4706b3f48f1d95db1a4f5529b4d41",
    "Xenova/whisper-tiny": "5332fcc35e32a33b86612b9a57a89be7906102b1",
}


def download(repository: str, name: str, *, revision: str | None = None) -> Path:
    """A file of a repository, from the cache of the hub if it is there.

    Args:
        repository: such as ``openai/whisper-tiny``.
        name: of the file.
        revision: a commit, tag or branch; by default the pinned one, else the newest.

    Raises:
        ValueError: if it cannot be downloaded.
    """
    pinned = _REVISIONS.get(repository)
    revision = revision or pinned
    if pinned and revision == pinned:
        cached = huggingface_hub.try_to_load_from_cache(repository, name, revision=revision)
        if isinstance(cached, str):
            return Path(cached)
    try:
        return Path(huggingface_hub.hf_hub_download(repository, name, revision=revision))
    except Exception as error:  # of the disk, of the hub, or of whatever makes its connections
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise ValueError(
            f"{name} of {repository} could not be downloaded: {reason} Once it was, no connection "
            "is needed."
        ) from None


def _describe(*repositories: str) -> dict[str, str]:
    """The pinned revisions of some models, for the record of a run."""
    return {repository: _REVISIONS[repository] for repository in repositories}
