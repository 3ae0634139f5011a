"""The files of a model as transformers saves them: on the Hugging Face hub, or in a folder."""

import dataclasses
import hashlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ..files import caching
from ..guards import extras, user_warnings
from . import hub, hub_names, lora, tensor_files

with extras.needed("pretrained"):
    import tokenizers

WEIGHTS = "model.safetensors"
QUANTIZED = "quantized.safetensors"  # of `gossamer quantize`, which holds the settings too
# In the order in which transformers looks for them. An index lists the shards of a large model.
_WEIGHT_FILES = (
    WEIGHTS,
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
)


@dataclasses.dataclass(frozen=True)
class ModelFiles:
    """The files of one model; those of the hub are downloaded at their first use."""

    name: str
    find: Callable[[str], Path | None]  # a file by its name; None if there is none
    _: dataclasses.KW_ONLY
    _commit: str | None = None  # on the hub
    _base: "ModelFiles | None" = None  # of a LoRA adapter, the model that it changes

    @property
    def commit(self) -> str | None:
        """The commit of a model of the hub; None for a folder."""
        return self._commit

    @property
    def is_adapter(self) -> bool:
        """Whether it is a LoRA adapter, whose other files are those of its base."""
        return self._base is not None

    def read_json(self, name: str) -> dict[str, Any]:
        """Reads a file of settings; empty if there is none."""
        if (path := self.find(name)) is None:
            return {}
        try:
            return dict(json.loads(path.read_text(encoding="utf-8-sig")))
        except (ValueError, TypeError):
            raise tensor_files.damaged(path) from None

    def read_tensors(
        self,
        rename: Callable[[str], str] = str,
        ties: Mapping[str, str] | None = None,
        *,
        mapped: bool = False,
    ) -> dict[str, np.ndarray]:
        """Reads the `state_dict` from all its shards; an adapter is merged into its base.

        Args:
            rename: gives a tensor the one name that it has in files of any origin.
            ties: for each tensor that files may leave out, the one that it then equals.
            mapped: whether tensors may be read-only views of their files.
        """
        tensors = {}
        for path in self._find_weights():
            tensors |= {
                rename(name): x for name, x in tensor_files.read(path, mapped=mapped).items()
            }
        for name, source in (ties or {}).items():
            if source in tensors:
                tensors.setdefault(name, tensors[source])
        if self._base is None:
            return tensors
        adapter = lora.Adapter(self.name, self.read_json(lora.CONFIG), self.read_adapter())
        return lora.merge(tensors, adapter, rename)

    def find_for_transformers(self, choices: Iterable[Sequence[str]]) -> list[Path]:
        """Finds files to copy beside trained weights: of each choice, the first that exists.

        gossamer itself never reads some of them, so a model that works offline may lack them in
        the cache. If the hub is out of reach, they are left out with a warning.
        """
        paths, unreachable = [], []
        for names in choices:
            path, is_offline = None, bool(unreachable)  # each failing request takes many seconds
            if not is_offline:
                try:
                    path = next(filter(None, map(self.find, names)), None)
                except ValueError:
                    is_offline = True
            if is_offline:
                path = next(filter(None, map(self._find_locally, names)), None)
            if path is not None:
                paths.append(path)
            elif is_offline:
                unreachable.append(names[0])
        if unreachable:
            user_warnings.warn(
                f"{self.name}: could not download {', '.join(unreachable)}. gossamer works "
                "without; to open the trained model in transformers, copy them from the hub into "
                "its folder `model`."
            )
        return paths

    def has_float_weights(self) -> bool:
        """Tells whether there are weights in a format of transformers, and downloads them."""
        return any(map(self.find, _WEIGHT_FILES))

    def download_weights(self) -> None:
        """Downloads the float weights, in all their shards, unless they are on this machine."""
        self._find_weights()

    def has_downloaded_weights(self) -> bool:
        """Tells whether float weights are on this machine; nothing is asked of the hub."""
        if self._base is not None:
            return self._base.has_downloaded_weights()
        if self._commit is None:
            return self.has_float_weights()
        return any(_find_cached(self, name) for name in _WEIGHT_FILES)

    def read_adapter(self) -> dict[str, np.ndarray]:
        """Reads the adapter's tensors, by their names in the base; none for a whole model."""
        tensors = {} if self._base is None else tensor_files.read(self._find_adapter())
        return {lora.name_in_base(name): x for name, x in tensors.items()}

    def digest_weights(self) -> str:
        """Returns a SHA-256 of the weights' contents, whatever their folder, commit or date."""
        paths = self._find_weights()
        if self._base is not None:
            paths += [self._find_adapter(), self._require(lora.CONFIG)]
        digests = [hub.known_sha256(path) or caching.digest_file(path) for path in paths]
        return hashlib.sha256(" ".join(digests).encode()).hexdigest()

    def describe_revisions(self) -> dict[str, str]:
        """Gives each model's commit, or a folder's digest of weights, for the record of a run."""
        of_base = {} if self._base is None else self._base.describe_revisions()
        return of_base | {self.name: self._commit or self.digest_weights()}

    def read_tokenizer(self) -> tokenizers.Tokenizer | None:
        """Returns the tokenizer of tokenizer.json, if there is such a file."""
        if (path := self.find("tokenizer.json")) is None:
            return None
        try:
            return tokenizers.Tokenizer.from_str(path.read_text(encoding="utf-8-sig"))
        except Exception:  # the library has no class of its own
            raise tensor_files.damaged(path) from None

    def _find_locally(self, name: str) -> Path | None:
        """Finds a file in the model's folder or the cache; nothing is asked of the hub."""
        path = Path(self.name, name) if self._commit is None else _find_cached(self, name)
        if path is not None and path.is_file():
            return path
        return None if self._base is None else self._base._find_locally(name)

    def _find_weights(self) -> list[Path]:
        """Finds the files with the weights of the whole model, which for an adapter is its base."""
        if self._base is not None:
            return self._base._find_weights()
        name = next(filter(self.find, _WEIGHT_FILES), WEIGHTS)
        shards = self.read_json(name).get("weight_map", {}) if name.endswith(".json") else {}
        return [self._require(shard) for shard in sorted({*shards.values()}) or [name]]

    def _find_adapter(self) -> Path:
        return self._require(next(filter(self.find, lora.WEIGHT_FILES), lora.WEIGHT_FILES[0]))

    def _require(self, name: str) -> Path:
        is_beside = Path(name).name == name  # an index must not lead out of the folder
        if not is_beside or (path := self.find(name)) is None:
            raise self.lacks(name, "model")
        return path

    def lacks(self, what: str, owner: str) -> ValueError:
        """Returns the error for a missing part, which `save_pretrained` of `owner` would write."""
        return ValueError(
            f"{self.name}: has no {what}; write it with transformers' `{owner}.save_pretrained`, "
            "and pass that folder."
        )


def open_model(name: str | Path) -> ModelFiles:
    """Finds a model or a LoRA adapter: in a folder, else on the hub as NAME or NAME@REVISION.

    NAME may be one of `hub_names.SHORT_NAMES`. An adapter has the files of its base, such as the
    tokenizer, unless it brings its own.
    """
    files = _open_files(str(name))
    if not _is_adapter(files):
        return files
    base_name = lora.find_base(files.name, files.read_json(lora.CONFIG))
    try:
        base = _open_files(base_name)
    except ValueError as error:
        raise ValueError(
            f"{name}: is an adapter, whose base is named by `base_model_name_or_path` of "
            f"{lora.CONFIG}. {error}"
        ) from None
    return dataclasses.replace(files, find=lambda x: files.find(x) or base.find(x), _base=base)


def _open_files(name: str) -> ModelFiles:
    if (folder := Path(name)).is_dir():
        return ModelFiles(name, lambda x: folder / x if (folder / x).is_file() else None)
    name = hub_names.SHORT_NAMES.get(name, name)
    repository, _, revision = name.partition("@")
    if not hub.is_name(repository):
        raise ValueError(
            f"{name}: there is no such folder; a model of the hub is named OWNER/NAME or "
            "OWNER/NAME@REVISION."
        )
    try:
        names = "config.json", lora.CONFIG, QUANTIZED
        commit = hub.find_commit(repository, revision or None, names)
    except ValueError as error:
        raise ValueError(f"{name}: there is no such folder, and {error}") from None
    return ModelFiles(name, lambda x: hub.find_file(repository, x, commit), _commit=commit)


def _is_adapter(files: ModelFiles) -> bool:
    """Tells whether there is an adapter; for a whole model in the cache, without a request."""
    if files._commit is not None:
        has_weights = files.has_downloaded_weights() or _find_cached(files, QUANTIZED)
        if has_weights and not _find_cached(files, lora.CONFIG):
            return False
    return files.find(lora.CONFIG) is not None


def _find_cached(files: ModelFiles, name: str) -> Path | None:
    """Returns a file of a model of the hub, if it has been downloaded."""
    return hub.find_cached(files.name.partition("@")[0], name, files._commit)
