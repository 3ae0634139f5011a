"""Checkpoints of Whisper as transformers saves them: on the Hugging Face hub, or in a folder."""

import dataclasses
import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import ml_dtypes  # noqa: F401 (lets NumPy load bfloat16)
import numpy as np
import safetensors.numpy
import tokenizers

from ...core import hub
from .whisper_constants import HEAD

_WEIGHTS, _INDEX = "model.safetensors", "model.safetensors.index.json"


@dataclasses.dataclass(frozen=True)
class Checkpoint:
    """The files of one model; those of the hub are downloaded at their first use."""

    name: str
    find: Callable[[str], Path | None]  # a file by its name; None if there is none
    version: str  # changes whenever the weights do

    def read_json(self, name: str) -> dict[str, Any]:
        """A file of settings; empty if there is none."""
        if (path := self.find(name)) is None:
            return {}
        try:
            return dict(json.loads(path.read_text(encoding="utf-8-sig")))
        except (ValueError, TypeError):
            raise _damaged(path) from None

    def load_params(self) -> dict[str, np.ndarray]:
        """The parameters of the functions of `whisper`."""
        shards = (
            [_WEIGHTS]
            if self.find(_WEIGHTS)
            else self.read_json(_INDEX).get("weight_map", {}).values()
        )
        tensors = {}
        for name in sorted({*shards}) or [_WEIGHTS]:
            if Path(name).name != name or (path := self.find(name)) is None:
                raise self._lacks(name, "model")
            try:
                tensors |= safetensors.numpy.load_file(path)
            except safetensors.SafetensorError:
                raise _damaged(path) from None
        params = {name.removeprefix("model."): x for name, x in tensors.items()}
        if "decoder.embed_tokens.weight" not in params or "encoder.conv1.weight" not in params:
            raise self._lacks("encoder and decoder", "model")
        if np.array_equal(params.get("proj_out.weight", ()), params["decoder.embed_tokens.weight"]):
            del params["proj_out.weight"]
        return params

    def load_tokenizer(self) -> tokenizers.Tokenizer:
        """The tokenizer; of older files only one that decodes and knows the special tokens."""
        if (path := self.find("tokenizer.json")) is not None:
            try:
                return tokenizers.Tokenizer.from_str(path.read_text(encoding="utf-8-sig"))
            except Exception:  # the library has no class of its own
                raise _damaged(path) from None
        pieces = self.read_json("vocab.json") | self.read_json("added_tokens.json")
        if not pieces:
            raise self._lacks("tokenizer.json", "processor")
        tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(pieces, []))
        tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = tokenizers.decoders.ByteLevel()
        return tokenizer

    def _lacks(self, what: str, owner: str) -> ValueError:
        return ValueError(
            f"{self.name}: has no {what}; write it into a folder by `{owner}.save_pretrained` of "
            "transformers, and give that folder."
        )


def open_checkpoint(name: str | Path) -> Checkpoint:
    """Finds a Whisper model: a folder, or a name on the hub such as ``openai/whisper-base``.

    Raises:
        ValueError: if there is none, or it is another kind of model.
    """
    if (folder := Path(name)).is_dir():
        stamps = [
            (x.name, x.stat().st_size, x.stat().st_mtime_ns)
            for x in sorted(folder.glob("*.safetensors"))
        ]
        version = hashlib.sha256(ascii((folder.resolve(), stamps)).encode()).hexdigest()
        found = Checkpoint(
            str(name), lambda x: folder / x if (folder / x).is_file() else None, version
        )
    else:
        try:
            commit = hub.download(str(name), "config.json").parent.name
        except ValueError as error:
            raise ValueError(f"{name}: there is no such folder, and {error}") from None
        found = Checkpoint(str(name), lambda x: hub._find(str(name), x, commit), commit)
    config = found.read_json("config.json")
    if config.get("model_type") != "whisper":
        raise ValueError(
            f"{name}: not a Whisper model in the format of transformers (its `model_type` is "
            f"{config.get('model_type')!r:.40}); take one such as openai/whisper-base."
        )
    heads = {config.get(f"{part}_attention_heads", 0) * HEAD for part in ("encoder", "decoder")}
    if heads != {config.get("d_model")} or config.get("activation_function", "gelu") != "gelu":
        raise ValueError(
            f"{name}: only Whisper's own architecture runs: GELU, and heads of {HEAD}."
        )
    return found


def _damaged(path: Path) -> ValueError:
    path = path.resolve() if path.is_symlink() else path  # as those of the hub's cache are
    return ValueError(
        f"{path}: is damaged or cut off; remove it to download it again, or save it anew."
    )
