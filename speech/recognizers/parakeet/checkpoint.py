"""Checkpoints of Parakeet as transformers saves them: their settings, tokens and weights."""

import dataclasses
import json
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.numpy

from ....core.files import whole_folder
from ....core.guards import extras
from ....core.models import quantized_files
from ....core.models.model_files import WEIGHTS, ModelFiles
from ...config import fine_tuning_folder
from ...text import Pieces

with extras.needed("speech"):
    import tokenizers

MODEL_TYPES = "parakeet_tdt", "parakeet_rnnt"
_PROCESSOR = "generation_config.json", "tokenizer.json", "tokenizer_config.json"

# What `network` and `mel` compute, by the names that transformers gives the
# settings. These are its defaults too, so a checkpoint may leave them out.
_FIXED_ENCODER = {
    "hidden_act": "silu",
    "subsampler_hidden_act": "relu",
    "subsampling_factor": 8,
    "subsampling_conv_stride": 2,
}
_FIXED_JOINER = {"hidden_act": "relu"}
_FIXED_FEATURES = {
    "sampling_rate": 16000,
    "hop_length": 160,
    "win_length": 400,
    "n_fft": 512,
    "preemphasis": 0.97,
}
_SPECIAL_PIECE = re.compile("<.+>")  # such as <unk> and <|nospeech|>, which spell nothing


class ParakeetTokens:
    """The pieces of words that a model emits, numbered as the searches need them.

    A *label* is a token's id, counted from the blank's on and around the end of the vocabulary. So
    the blank has the label 0, as in all our transducers.

    Attributes:
        pieces: of each label, as the tokenizer writes it; U+2581 stands for a space.
        texts: of each label; empty for the blank and for special tokens.
        vocabulary: the same, as language models take it.
    """

    def __init__(self, tokenizer: tokenizers.Tokenizer, size: int, blank: int):
        self.tokenizer, self.blank = tokenizer, blank
        ids = (np.arange(size) + blank) % size  # the token of each label
        self.pieces = tuple(tokenizer.id_to_token(token) or f"<{token}>" for token in ids.tolist())
        spelled = (
            "" if _SPECIAL_PIECE.fullmatch(piece) else piece.replace("\u2581", " ")
            for piece in self.pieces[1:]
        )
        self.texts = ("", *spelled)
        self.vocabulary = Pieces(self.texts[1:], self.encode)

    def __len__(self) -> int:
        """Returns the number of labels, the blank included."""
        return len(self.pieces)

    def encode(self, text: str) -> np.ndarray:
        """Returns a text's int32 labels as it is written, less what the model cannot spell."""
        ids = self.tokenizer.encode(text, add_special_tokens=False).ids
        labels = ((token - self.blank) % len(self) for token in ids)
        return np.array([label for label in labels if self.texts[label]], np.int32)


@dataclasses.dataclass(frozen=True)
class Checkpoint:
    """One Parakeet model."""

    files: ModelFiles
    tokens: ParakeetTokens
    durations: tuple[int, ...] | None  # frames that a step may take; None for a plain transducer
    max_symbols: int  # labels of one frame
    num_filters: int  # of the features
    scales_input: bool
    approximate_size: int  # weights of the encoder's blocks, known before any is downloaded
    num_blocks: int
    packed: tuple[Path, ...] = ()  # of a run, the files of its 4-bit base and its adapters

    def load_params(self, *, mapped: bool = False) -> dict[str, np.ndarray]:
        """Loads the parameters for `network`; if `mapped`, as views of their files."""
        tensors = self.files.read_tensors(mapped=mapped)
        head = tensors.get("joint.head.weight")
        if head is None or "encoder.subsampling.linear.weight" not in tensors:
            raise self.files.lacks("encoder and joiner", "model")
        if len(head) != len(self.tokens) + len(self.durations or ()):
            raise ValueError(
                f"{self.files.name}: its weights are not those of its config.json; save both anew."
            )
        return {name: x for name, x in tensors.items() if not name.endswith("num_batches_tracked")}

    def list_settings(self) -> list[str]:
        """Names the files of settings that opening the model has read, config.json first."""
        names = ["config.json", "processor_config.json"]
        if not self.files.read_json("processor_config.json").get("feature_extractor"):
            names.append("preprocessor_config.json")
        return names

    def find_processor(self) -> list[Path]:
        """Finds the files that transformers needs beside the weights and config.json."""
        names = *self.list_settings()[1:], *_PROCESSOR
        return self.files.find_for_transformers([name] for name in names)

    def save(self, folder: Path, params: dict[str, np.ndarray]) -> None:
        """Writes a folder for transformers, atomically: these settings, with other parameters."""
        config = self.files.read_json("config.json") | {"dtype": "float32"}
        counters = {  # which PyTorch's batch normalization expects, and only training reads
            name.replace("running_mean", "num_batches_tracked"): np.zeros((), np.int64)
            for name in params
            if name.endswith("running_mean")
        }
        with whole_folder.draft(folder, keeps_others=True) as draft:
            for path in self.find_processor():
                shutil.copyfile(path, draft / path.name)
            (draft / "config.json").write_text(
                json.dumps(config, indent=2) + "\n", encoding="utf-8"
            )
            try:
                safetensors.numpy.save_file(params | counters, draft / WEIGHTS, {"format": "pt"})
            except safetensors.SafetensorError as error:
                raise OSError(f"{folder}: cannot be written ({error}); make room.") from None


def open_checkpoint(name: str | Path) -> Checkpoint:
    """Finds a model by its name on the hub, its folder or run, or its file of `gossamer quantize`.

    Raises:
        ValueError: if there is none, or it is another kind of model.
    """
    if fine_tuning_folder.find_network(name):
        model, packed = fine_tuning_folder.find_results(Path(name))
        return dataclasses.replace(open_checkpoint(model), packed=packed)
    files = quantized_files.open_any(name)
    config = files.read_json("config.json")
    if config.get("model_type") not in MODEL_TYPES:
        raise ValueError(
            f"{name}: not a Parakeet transducer in the format of transformers (its `model_type` "
            f"is {config.get('model_type')!r:.40}); take nvidia/parakeet-tdt-0.6b-v3."
        )
    if (tokenizer := files.read_tokenizer()) is None:
        raise files.lacks("tokenizer.json", "processor")
    try:
        return _read_settings(files, config, tokenizer)
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{name}: its config.json is incomplete ({error}); save the model anew."
        ) from None


def _read_settings(
    files: ModelFiles, config: dict[str, Any], tokenizer: tokenizers.Tokenizer
) -> Checkpoint:
    encoder = config["encoder_config"]
    processor = files.read_json("processor_config.json")
    features = processor.get("feature_extractor") or files.read_json("preprocessor_config.json")
    heads = encoder["num_attention_heads"]
    for settings, fixed in (
        (encoder, _FIXED_ENCODER | {"num_key_value_heads": heads}),
        (config, _FIXED_JOINER),
        (features, _FIXED_FEATURES),
    ):
        for name, value in fixed.items():
            if settings.get(name, value) != value:
                raise ValueError(
                    f"{files.name}: only Parakeet's own architecture runs, whose `{name}` is "
                    f"{value}; got {settings[name]!r:.40}."
                )
    size, wide = encoder["hidden_size"], encoder["intermediate_size"]
    return Checkpoint(
        files,
        ParakeetTokens(tokenizer, config["vocab_size"], config["blank_token_id"]),
        durations=tuple(config["durations"]) if config["model_type"] == "parakeet_tdt" else None,
        max_symbols=config["max_symbols_per_step"],
        num_filters=encoder["num_mel_bins"],
        scales_input=encoder["scale_input"],
        # A block has four matrices of size x wide in its feed-forward modules, five of size x size
        # in attention, and as much as three in its convolution module.
        approximate_size=encoder["num_hidden_layers"] * size * (4 * wide + 8 * size),
        num_blocks=encoder["num_hidden_layers"],
    )
