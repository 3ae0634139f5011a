"""Finds the ONNX graph of a model, and how the model takes its inputs and gives its answer."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ...models import model_files, onnx_files, tensor_files
from ...models.model_files import ModelFiles
from ...onnx_graphs import OnnxNetwork, from_onnx
from . import _images
from ._heads import Head
from ._images import ImageReader
from ._texts import FIELDS, TextReader

Reader = TextReader | ImageReader

_AUTO_CLASSES = {  # of transformers, by the end of an architecture's name
    "ForSequenceClassification": "AutoModelForSequenceClassification",
    "ForTokenClassification": "AutoModelForTokenClassification",
    "ForImageClassification": "AutoModelForImageClassification",
    "ForMaskedLM": "AutoModel",
    "Model": "AutoModel",
}
_POOLINGS = {"cls_token": "cls", "max_tokens": "max", "mean_tokens": "mean"}  # in the order joined
_USUAL_MAX_LENGTH = 512


class Source(NamedTuple):
    """A model in float."""

    path: Path  # of its ONNX file
    network: OnnxNetwork
    reader: Reader | None = None  # None for a bare file, which takes arrays
    head: Head | None = None


def open_source(name: str) -> Source:
    """An ONNX file, or a model of the hub or in a folder."""
    if Path(name).is_file() or (name.lower().endswith(".onnx") and not Path(name).is_dir()):
        return Source(Path(name), from_onnx(name))
    files = model_files.open_model(name)
    if files.is_adapter:
        raise ValueError(f"{name}: is an adapter; merge it by PEFT's `merge_and_unload`, and save.")
    config = files.read_json("config.json")
    auto_class = _choose_class(files, config)
    reader = _find_image_reader(files, config)
    recipe = _read_pooling(files, is_image=reader is not None) if auto_class == "AutoModel" else {}

    path = onnx_files.find_own(files)
    tokenizer = None if reader else files.find("tokenizer.json")
    if path is None or not (reader or tokenizer):
        folder = onnx_files.export_once(files, auto_class, reader.crop if reader else ())
        path, tokenizer = folder / "model.onnx", folder / "tokenizer.json"
        config |= json.loads((folder / "labels.json").read_text(encoding="utf-8"))
    network = from_onnx(path)
    names = [given.name for given in network.apply.inputs]
    if reader is None:
        reader = _make_text_reader(files, config, tokenizer, names)
    return Source(path, network, reader, _make_head(network, config, auto_class, recipe))


def _choose_class(files: ModelFiles, config: Mapping[str, Any]) -> str:
    if not config:
        raise files.lacks("config.json", "model")
    if "pretrained_cfg" in config:  # of timm
        return _AUTO_CLASSES["ForImageClassification"]
    architecture = (config.get("architectures") or ["Model"])[0]
    ending = next((x for x in _AUTO_CLASSES if architecture.endswith(x)), None)
    if ending is None or config.get("is_encoder_decoder") or "LMHead" in architecture:
        raise ValueError(
            f"{files.name}: is a {architecture}, not an encoder or a classifier of texts or "
            "images; export the part that you need to ONNX, and give that file."
        )
    return _AUTO_CLASSES[ending]


def _find_image_reader(files: ModelFiles, config: Mapping[str, Any]) -> ImageReader | None:
    try:
        if "pretrained_cfg" in config:
            return _images.of_timm("pixel_values", config["pretrained_cfg"])
        if "vocab_size" in config:
            return None
        if not (processor := files.read_json("preprocessor_config.json")):
            raise ValueError("it has neither a vocabulary nor a preprocessor_config.json")
        return _images.of_transformers("pixel_values", processor, config.get("model_type", ""))
    except (KeyError, ValueError) as error:
        reason = f"its settings lack {error}" if isinstance(error, KeyError) else error
        raise ValueError(
            f"{files.name}: {reason}; export it to ONNX, and give that file with prepared arrays."
        ) from error


def _read_pooling(files: ModelFiles, *, is_image: bool) -> dict[str, Any]:
    """The embedding of sentence-transformers; by default the mean, or an image's first token."""
    recipe = {"pooling": ["cls" if is_image else "mean"], "normalizes": False}
    if is_image or (path := files.find("modules.json")) is None:
        return recipe
    try:
        modules = json.loads(path.read_text(encoding="utf-8-sig"))
        folders = {module["type"].rpartition(".")[2]: module["path"] for module in modules}
    except (KeyError, TypeError, ValueError):
        raise tensor_files.damaged(path) from None
    unknown = set(folders) - {"Transformer", "Pooling", "Normalize"}
    if "Pooling" in folders:
        settings = files.read_json(f"{folders['Pooling']}/config.json")
        modes = [key.removeprefix("pooling_mode_") for key, x in settings.items() if x is True]
        named = settings.get("pooling_mode", [_POOLINGS[x] for x in _POOLINGS if x in modes])
        recipe["pooling"] = [named] if isinstance(named, str) else named
        unknown |= set(modes) - {*_POOLINGS, "include_prompt"}
        unknown |= set(recipe["pooling"] or ["no pooling"]) - set(_POOLINGS.values())
    if unknown:
        raise ValueError(
            f"{files.name}: its embeddings need {', '.join(sorted(unknown))}, which gossamer does "
            "not have; export the whole model to ONNX, and give that file with prepared arrays."
        )
    return recipe | {"normalizes": "Normalize" in folders}


def _make_text_reader(
    files: ModelFiles, config: Mapping[str, Any], tokenizer: Any, names: list[str]
) -> TextReader:
    if "input_ids" not in names or set(names) - set(FIELDS):
        raise ValueError(
            f"{files.name}: its graph takes {', '.join(names)}, which no tokenizer gives; give "
            "its ONNX file with prepared arrays."
        )
    lengths = [
        files.read_json("sentence_bert_config.json").get("max_seq_length"),
        files.read_json("tokenizer_config.json").get("model_max_length"),
    ]
    most = config.get("max_position_embeddings", _USUAL_MAX_LENGTH)
    # RoBERTa and its like have 514 positions, of which the first two are never used.
    most = _USUAL_MAX_LENGTH if most == _USUAL_MAX_LENGTH + 2 else most
    max_length = min(next(filter(None, lengths), most), most)
    content = tokenizer.read_text(encoding="utf-8-sig")
    reader = TextReader(content, int(max_length), config.get("pad_token_id") or 0, names)
    try:
        reader.encode([""])
    except Exception:  # The library has no class of its own.
        raise tensor_files.damaged(tokenizer) from None
    return reader


def _make_head(
    network: OnnxNetwork, config: Mapping[str, Any], auto_class: str, recipe: Mapping[str, Any]
) -> Head:
    outputs = network.apply.graph.outputs
    output = "logits" if "logits" in outputs else outputs[0]
    if auto_class == "AutoModel":
        return Head(output, "embedding", **recipe)
    names = config.get("id2label") or {0: "LABEL_0", 1: "LABEL_1"}  # as transformers has them
    labels = [names[number] for number in sorted(names, key=int)]
    if auto_class == _AUTO_CLASSES["ForTokenClassification"]:
        return Head(output, "tokens", labels=labels)
    if config.get("problem_type") == "multi_label_classification":
        return Head(output, "classes", labels=labels)
    return Head(output, "score" if len(labels) == 1 else "class", labels=labels)
