"""Checkpoints of Whisper as transformers saves them: on the Hugging Face hub, or in a folder."""

import dataclasses
import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.numpy

from ...core.files import whole_folder
from ...core.guards import extras
from ...core.models.model_files import WEIGHTS, ModelFiles
from ...core.models.quantized_files import QuantizedFiles, open_any
from ..config import fine_tuning_folder
from .whisper_constants import HEAD

with extras.needed("speech"):
    import tokenizers

SETTINGS = "config.json", "generation_config.json"
_PROCESSOR = (  # of each line the first file that exists
    ("preprocessor_config.json", "processor_config.json"),
    ("tokenizer_config.json",),
    ("tokenizer.json",),
    *((name,) for name in ("vocab.json", "merges.txt", "added_tokens.json", "normalizer.json")),
)


@dataclasses.dataclass(frozen=True)
class Checkpoint(ModelFiles):
    """The files of one Whisper model."""

    version: str  # a digest of the contents of its weights
    packed: tuple[Path, ...] = ()  # the files of its quantized weights, if it brings them

    def load_params(self, *, mapped: bool = False) -> dict[str, np.ndarray]:
        """Loads the parameters for `whisper`; if `mapped`, as views of their files."""
        output, embedding = "proj_out.weight", "decoder.embed_tokens.weight"
        params = self.read_tensors(
            lambda name: name.removeprefix("model."), {output: embedding}, mapped=mapped
        )
        if embedding not in params or "encoder.conv1.weight" not in params:
            raise self.lacks("encoder and decoder", "model")
        # An output layer that is tied to the embedding is not kept twice.
        if params[output] is params[embedding] or np.array_equal(params[output], params[embedding]):
            del params[output]
        return params

    def load_tokenizer(self) -> tokenizers.Tokenizer:
        """Loads the tokenizer; that of an older checkpoint without merges can only decode."""
        if (tokenizer := self.read_tokenizer()) is not None:
            return tokenizer
        pieces = self.read_json("vocab.json") | self.read_json("added_tokens.json")
        if not pieces:
            raise self.lacks("tokenizer.json", "processor")
        lines = path.read_text("utf-8").splitlines() if (path := self.find("merges.txt")) else []
        merges = [
            (parts[0], parts[1])
            for parts in map(str.split, lines)
            if parts and parts[0] != "#version:"
        ]
        tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(pieces, merges))
        tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = tokenizers.decoders.ByteLevel()
        return tokenizer

    def find_processor(self) -> list[Path]:
        """Finds the files of features and tokenizer that transformers needs."""
        return self.find_for_transformers(_PROCESSOR)

    def save(
        self,
        folder: Path,
        params: Mapping[str, Any],
        language: str | None,
        *,
        translate: bool = False,
    ) -> None:
        """Writes a folder for transformers, atomically: these settings, with other parameters.

        Args:
            folder: it is replaced.
            params: floats, as `load_params` names them.
            language: the code of the one to transcribe; None to detect it.
            translate: whether its task is to translate into English.
        """
        config = self.read_json("config.json") | {"dtype": "float32", "torch_dtype": "float32"}
        # Where there is no such file, transformers takes these settings from config.json.
        generation = self.read_json("generation_config.json") or {
            name: value
            for name, value in config.items()
            if name.endswith(("_token_id", "suppress_tokens"))
        }
        for settings in (config, generation):
            for name in ("forced_decoder_ids", "language", "task", "_from_model_config"):
                settings.pop(name, None)
        if language is not None:
            generation |= {"language": language, "task": "transcribe"}
        if translate:
            generation["task"] = "translate"
        tensors = {
            name if name.startswith("proj_out") else f"model.{name}": np.ascontiguousarray(x)
            for name, x in params.items()
        }
        with whole_folder.draft(folder, keeps_others=True) as draft:
            for path in self.find_processor():
                shutil.copyfile(path, draft / path.name)
            for name, settings in {"config": config, "generation_config": generation}.items():
                text = json.dumps(settings, indent=2)
                (draft / f"{name}.json").write_text(f"{text}\n", encoding="utf-8")
            (draft / WEIGHTS).write_bytes(safetensors.numpy.save(tensors, {"format": "pt"}))


@dataclasses.dataclass(frozen=True)
class QuantizedCheckpoint(QuantizedFiles, Checkpoint):
    """A Whisper in one file, which holds its codes, settings and tokenizer but no float weights."""


def open_checkpoint(name: str | Path) -> Checkpoint:
    """Finds a Whisper model: a folder, a run, or a name on the hub such as ``openai/whisper-base``.

    A name may end in ``@REVISION``. A LoRA adapter of PEFT is merged into its base. A file of
    `gossamer quantize` opens by its path, or by that of a folder or repository in which it is
    named ``quantized.safetensors``.

    Raises:
        ValueError: if there is none, or it is another kind of model.
    """
    if fine_tuning_folder.find_network(name):
        model, packed = fine_tuning_folder.find_results(Path(name))
        return dataclasses.replace(open_checkpoint(model), name=str(name), packed=packed)
    files = open_any(name)
    config = files.read_json("config.json")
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
    if isinstance(files, QuantizedFiles):
        return QuantizedCheckpoint(**vars(files), version="", packed=(files.path,))
    return Checkpoint(**vars(files), version=files.digest_weights())
