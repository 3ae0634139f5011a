"""Files of public models on the Hugging Face hub.

The models that gossamer names itself are pinned to a revision, for reproducible results. A file
that is in the cache opens without a request, unless its revision is given as ``main``.
"""

import re
from collections.abc import Sequence
from http import HTTPStatus
from pathlib import Path

from ..guards import extras, outside
from ..guards.texts import one_line
from .hub_names import REVISIONS

with extras.needed("pretrained"):
    import huggingface_hub
    from huggingface_hub import constants, errors
    from huggingface_hub.utils import validate_repo_id

_NEWEST = "main"  # the revision for which the hub is always asked


def download(repository: str, name: str, *, revision: str | None = None) -> Path:
    """Downloads a file from the Hugging Face hub unless it is in the cache; returns its path.

    Args:
        repository: such as ``openai/whisper-tiny``.
        name: of the file.
        revision: a commit, tag or branch; by default the pinned one, else the one in the cache,
            else the newest.

    Raises:
        ValueError: if it cannot be downloaded.

    Example:
        >>> model = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
        >>> gossamer.core.download(model, "model.safetensors").name
        'model.safetensors'
    """
    if (path := find_file(repository, name, revision)) is None:
        raise ValueError(f"{name} of {repository} could not be downloaded: there is no such file.")
    return path


def find_file(repository: str, name: str, revision: str | None = None) -> Path | None:
    """Downloads an optional file from the Hugging Face hub, unless it is in the cache.

    It takes the arguments of `download`, but returns None if the repository has no such file.

    Example:
        >>> model = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
        >>> gossamer.core.find_file(model, "model.safetensors").name
        'model.safetensors'
    """
    revision = revision or REVISIONS.get(repository)
    try:
        if revision != _NEWEST:
            cached = huggingface_hub.try_to_load_from_cache(repository, name, revision=revision)
            if isinstance(cached, str):
                return Path(cached)
            if cached is not None and _is_commit(revision):  # it is known to have no such file
                return None
        outside.switch_off_reports()
        return Path(huggingface_hub.hf_hub_download(repository, name, revision=revision))
    except Exception as error:  # of the disk, of the hub, or of its HTTP client
        if _is_missing_file(error):
            return None
        raise ValueError(
            f"{name} of {repository} could not be downloaded: {_explain(error, revision)} Once "
            "downloaded, it needs no connection."
        ) from None


def find_cached(repository: str, name: str, revision: str | None) -> Path | None:
    """A file if it is in the cache; nothing is asked of the hub."""
    cached = huggingface_hub.try_to_load_from_cache(repository, name, revision=revision)
    return Path(cached) if isinstance(cached, str) else None


def find_commit(repository: str, revision: str | None, names: Sequence[str]) -> str:
    """The commit of a revision, by the first of some files that the repository has."""
    revision = revision or REVISIONS.get(repository)
    for find in (find_file,) if revision == _NEWEST else (find_cached, find_file):
        for name in names:
            if path := find(repository, name, revision):
                return path.parent.name  # the cache keeps snapshots/COMMIT/NAME
    raise ValueError(
        f"the hub has no such model, or none with a {names[0]}; check the name"
        + (" and the revision." if revision else ".")
    )


def cache_folder() -> Path:
    """Where downloads are kept."""
    return Path(constants.HF_HUB_CACHE)


def known_sha256(path: Path) -> str | None:
    """The SHA-256 of a large file in the hub's cache, which keeps it under that name."""
    # Only the first link has that name: the next may lead to a store that goes by another hash.
    blob = path.parent / path.readlink() if path.is_symlink() else path
    is_named_so = blob.parent.name == "blobs" and re.fullmatch("[0-9a-f]{64}", blob.name)
    return blob.name if is_named_so else None


def is_name(repository: str) -> bool:
    """Whether a repository of the hub can have this name."""
    try:
        validate_repo_id(repository)
    except ValueError:
        return False
    return True


def _is_commit(revision: str | None) -> bool:
    return bool(re.fullmatch("[0-9a-f]{40}", revision or ""))


def _is_missing_file(error: Exception) -> bool:
    if isinstance(error, errors.LocalEntryNotFoundError):
        # A mirror answers with the status alone, which the client takes for a lost connection.
        response = getattr(error.__cause__, "response", None)
        return getattr(response, "status_code", None) == 404
    return isinstance(error, errors.EntryNotFoundError)


def _explain(error: Exception, revision: str | None) -> str:
    """Why a download failed, with the remedy."""
    match error:
        case errors.GatedRepoError():
            return (
                "the model is gated; accept its terms on its page of the hub, and log in by "
                "`hf auth login`."
            )
        case errors.RevisionNotFoundError():
            return f"it has no revision {revision!r:.60}; name a commit, tag or branch of it."
        case errors.RepositoryNotFoundError():
            return (
                "the hub has no such model; check the name, and for a private one log in by "
                "`hf auth login`."
            )
        case errors.LocalEntryNotFoundError() if isinstance(error.__cause__, Exception):
            # The client reports any failed request as a file that the cache lacks.
            return _explain(error.__cause__, revision)
        case errors.OfflineModeIsEnabled():
            return (
                "it is not in the cache, and offline mode is on; unset HF_HUB_OFFLINE and "
                "TRANSFORMERS_OFFLINE."
            )
        case errors.HfHubHTTPError() if error.response is not None:
            return _explain_status(error.response.status_code, error.server_message)
    reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
    # The HTTP client is requests or httpx, by the version of huggingface_hub.
    if type(error).__module__.startswith(("requests", "httpx")):
        return f"the hub is out of reach ({reason:.200}); check the connection and any proxy."
    return reason


def _explain_status(status: int, server_message: str | None) -> str:
    """What it means that the hub answers with an HTTP status, with the remedy."""
    answer = f"{status}: {one_line(server_message):.200}" if server_message else status
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return (
            f"the hub denies access ({answer}); log in by `hf auth login` or HF_TOKEN, with a "
            "token that may read this model."
        )
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return (
            f"the hub limits your requests ({answer}); wait a few minutes, or log in by "
            "`hf auth login` for a higher limit."
        )
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return f"the hub has a fault ({answer}); try again later."
    return f"the hub refuses the request ({answer})."


def pinned_revisions(*repositories: str) -> dict[str, str]:
    """The pinned revisions of some models, for the record of a run."""
    return {repository: REVISIONS[repository] for repository in repositories}
