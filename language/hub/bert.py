"""Text classifiers of BERT's family, from the Hugging Face hub or a `save_pretrained` folder.

BERT, DistilBERT, RoBERTa and their like are one network, `networks.Encoder` under two dense
layers, and differ in their sizes, their tokenizers and the names of their weights.  `load_any`
also takes other architectures, as their ONNX graphs.

References:
    V. Sanh et al., "DistilBERT, a distilled version of BERT", 2019, arXiv:1910.01108.
    Y. Liu et al., "RoBERTa: A Robustly Optimized BERT Pretraining Approach", 2019,
        arXiv:1907.11692.
"""

import dataclasses
import json
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import safetensors.numpy

from ...core.jax_tools.trees import join, named_leaves, nest
from ...core.models import lora, onnx_files
from ...core.models.model_files import WEIGHTS, ModelFiles, open_model
from ...core.onnx_graphs.positions import limit_length
from ..networks import FirstTokenClassifier
from . import _families, graph_classifier, text_packing
from ._tokenizer import RECORD as RECORD
from ._tokenizer import PretrainedTokenizer
from .graph_classifier import GraphClassifier

MODEL_FOLDER = "model"  # the folder of a run that holds its result
_EXCLUSIVE = "single_label_classification"
_LONGEST_GRAPH_INPUT = 512  # tokens; a backward pass keeps their square for every head
_VOCABULARIES = ("vocab.txt", "vocab.json", "merges.txt", "added_tokens.json")


class PretrainedClassifier(NamedTuple):
    """A classifier, ready to predict and to be explained."""

    network: Any  # a `FirstTokenClassifier`; of `load_any` also a `GraphClassifier`
    params: Any
    tokenizer: PretrainedTokenizer
    classes: tuple[str, ...]  # in the order of the logits
    name: str  # on the hub, or of its folder
    is_exclusive: bool = True  # whether a softmax of the logits gives a text's one class


def load(name: str | os.PathLike[str]) -> PretrainedClassifier:
    """Loads a classifier of texts or of pairs.

    Args:
        name: on the hub, as NAME or NAME@REVISION; a folder of `save_pretrained` with the
            tokenizer's files; or the run folder of a fine-tuning. A LoRA adapter of PEFT is merged
            into its base.

    Raises:
        ValueError: if there is none, it has another architecture, or it is no classifier of texts.

    Example:
        >>> from gossamer.language.hub import bert
        >>> bert.load("distilbert/distilbert-base-uncased-finetuned-sst-2-english").classes
        ('NEGATIVE', 'POSITIVE')
    """
    files, config = open_files(name)
    config = config | _describe_adapted_head(files, config)
    classes, is_exclusive = _read_classes(files, config)
    network = _families.build_network(files.name, config, len(classes))
    params = _families.from_tensors(
        files.name, config, _read_tensors(files, config), _shapes(network)
    )
    tokenizer = _tokenizer(files, network)
    return PretrainedClassifier(network, params, tokenizer, classes, files.name, is_exclusive)


def load_any(name: str | os.PathLike[str]) -> PretrainedClassifier:
    """Loads as `load` does, but reads another architecture from its ONNX file or export."""
    files, config = open_files(name)
    if not _families.find_difference(config):
        return load(name)
    if files.is_adapter:
        raise ValueError(
            f"{name}: is an adapter of a {config.get('model_type')!s:.40}, which is read whole, "
            "through ONNX; merge it by PEFT's `merge_and_unload`, and save."
        )
    classes, is_exclusive = _read_classes(files, config)
    path, find = onnx_files.find_own(files), files.find
    if path is None or not find("tokenizer.json"):
        folder = onnx_files.export_once(files, "AutoModelForSequenceClassification")
        path, exported = folder / "model.onnx", {"tokenizer.json": folder / "tokenizer.json"}
        files = dataclasses.replace(files, find=lambda x: exported.get(x) or find(x))
    positions = config.get("max_position_embeddings") or _LONGEST_GRAPH_INPUT
    network, params = graph_classifier.read(path)
    longest, pad_id = min(positions, _LONGEST_GRAPH_INPUT), config.get("pad_token_id") or 0
    longest = limit_length(network.function.graph, params, longest, pad_id)
    tokenizer = PretrainedTokenizer(files, longest)
    return PretrainedClassifier(network, params, tokenizer, classes, files.name, is_exclusive)


def _read_classes(files: ModelFiles, config: dict[str, Any]) -> tuple[tuple[str, ...], bool]:
    """Reads the classes of a classifier of texts, and whether they exclude each other."""
    kind = (config.get("architectures") or ["ForSequenceClassification"])[0]
    if not kind.endswith("ForSequenceClassification"):
        if files.find("model_head.pkl"):
            raise ValueError(
                f"{files.name}: is a model of SetFit, whose head is a pickle of scikit-learn and "
                "whose encoder learned from pairs, not from labels; `gossamer suspects` judges "
                "its table without it."
            )
        raise ValueError(
            f"{files.name}: is a {kind:.60}, no classifier of texts; make one of it by `gossamer "
            f"train classifier --model {files.name}`."
        )
    labels = config.get("id2label") or {"0": "LABEL_0", "1": "LABEL_1"}
    if set(labels) != set(map(str, range(len(labels)))):
        raise ValueError(f"{files.name}: `id2label` of config.json must number the classes from 0.")
    classes = tuple(str(labels[str(number)]) for number in range(len(labels)))
    return classes, len(classes) > 1 and config.get("problem_type") in (None, _EXCLUSIVE)


def logits(model: PretrainedClassifier, texts: Sequence[str]) -> np.ndarray:
    """Returns logits [N, classes] of texts; a pair is ``"first [SEP] second"``."""
    if isinstance(texts, str):
        raise TypeError("`texts` must be a list of texts, got one; write [text].")
    return logits_of_ids(model, model.tokenizer.encode_ids(texts))


def logits_of_ids(model: PretrainedClassifier, texts: Sequence[np.ndarray]) -> np.ndarray:
    """Returns logits [N, classes] of texts that are given by their token ids, without padding."""
    of_texts = np.zeros((len(texts), len(model.classes)), np.float32)
    for batch in make_batches(model, texts):
        of_tokens = np.asarray(apply_rows(model.network, model.params, batch.rows))
        # A row holds several texts, each with its logits at its first token.
        of_texts[batch.texts] = of_tokens.reshape(-1, len(model.classes))[batch.firsts]
    return of_texts


def make_batches(
    model: PretrainedClassifier, texts: Sequence[np.ndarray]
) -> Iterator[text_packing.Packed]:
    """Yields texts, given by their token ids, in the batches that the model's network takes."""
    is_graph = isinstance(model.network, GraphClassifier)
    return (text_packing.pad if is_graph else text_packing.pack)(model.tokenizer, texts)


@jax.jit(static_argnums=0)
def apply_rows(network: Any, params: Any, rows: Mapping[str, Any]) -> jax.Array:
    """Returns the logits ``[rows, tokens, classes]`` at every token of packed texts."""
    return apply_tapped(network, params, rows, {})[0]


def count_outputs(network: Any, params: Any) -> Mapping[str, int]:
    """Returns the size of each dense layer, by its name."""
    if isinstance(network, GraphClassifier):
        return network.layers
    kernels = ((name.rpartition("/"), x) for name, x in named_leaves(params))
    return {layer: x.shape[1] for (layer, _, leaf), x in kernels if leaf == "kernel"}


def apply_tapped(
    network: Any, params: Any, rows: Mapping[str, Any], taps: Mapping[str, jax.Array]
) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Returns the logits, and the inputs of dense layers; `taps` are added to their outputs."""
    if isinstance(network, GraphClassifier):
        return network.run(params, rows, taps)
    variables = {"params": params, "taps": nest({f"{name}/y": x for name, x in taps.items()})}
    logits, sown = network.apply(variables, rows, mutable=["inputs"])
    # Flax stores what a layer sows at LAYER/x/0.
    return logits, {join(path[:-2]): x for path, x in jax.tree.leaves_with_path(sown["inputs"])}


def with_new_head(name: str, classes: Sequence[str], key: jax.Array) -> PretrainedClassifier:
    """Loads a pretrained encoder under a random head for new classes, to be fine-tuned.

    The dense layer before the head (the pooler) is random too, unless the checkpoint has one.
    """
    files, config = open_files(name)
    network = _families.build_network(name, config, len(classes))
    like, head = _shapes(network), _families.FAMILIES[config["model_type"]].head
    for layer, layer_key in zip(("pooler", "head"), jax.random.split(key), strict=True):
        shape = like[layer]["kernel"].shape
        kernel = 0.02 * jax.random.normal(layer_key, shape)  # BERT's `initializer_range`
        like[layer] = {"kernel": kernel, "bias": jnp.zeros(shape[1])}
    # Without the checkpoint's own head, `from_tensors` takes the random one of `like`.
    tensors = {
        path: tensor
        for path, tensor in _read_tensors(files, config).items()
        if path.rpartition(".")[0] != head
    }
    params = _families.from_tensors(name, config, tensors, like)
    return PretrainedClassifier(network, params, _tokenizer(files, network), tuple(classes), name)


def write_folder(folder: Path, model: PretrainedClassifier) -> None:
    """Saves a model as transformers does: its weights, and the other files of its origin."""
    files, config = open_files(model.name)
    family = _families.FAMILIES[config["model_type"]]
    outdated = "_", "sbert", "finetuning"  # settings that describe the origin, not this model
    config = {key: value for key, value in config.items() if not key.startswith(outdated)}
    config |= {
        "architectures": [f"{family.title}ForSequenceClassification"],
        "problem_type": _EXCLUSIVE,
        "id2label": dict(enumerate(model.classes)),
        "label2id": {name: number for number, name in enumerate(model.classes)},
        "dtype": "float32",
        "torch_dtype": "float32",
    }
    config.pop("num_labels", None)
    tokenizer_config = {
        key: value
        for key, value in files.read_json("tokenizer_config.json").items()
        if not key.endswith(("name_or_path", "_file"))  # paths on the machine that wrote it
    }
    tokenizer_config["model_max_length"] = model.tokenizer.max_length
    tokenizer_config["truncation_side"] = model.tokenizer.truncation_side
    for name, settings in {"config": config, "tokenizer_config": tokenizer_config}.items():
        (folder / f"{name}.json").write_text(json.dumps(settings, indent=2) + "\n", "utf-8")
    for name in ("tokenizer.json",) if files.find("tokenizer.json") else _VOCABULARIES:
        if path := files.find(name):
            shutil.copyfile(path, folder / name)
    tensors = _families.to_tensors(config, model.params)
    (folder / WEIGHTS).write_bytes(safetensors.numpy.save(tensors, {"format": "pt"}))


def open_files(name: str | os.PathLike[str]) -> tuple[ModelFiles, dict[str, Any]]:
    """Opens a model's files and its config.json; of a run folder, its finished model's."""
    files = open_model(os.fspath(name))
    if "encoder" in files.read_json("config.json") and Path(name, "seed").exists():  # of a run
        if not Path(name, MODEL_FOLDER).is_dir():
            raise ValueError(f"{name}: the run has no finished model of an `--model` of the hub.")
        files = open_model(Path(name, MODEL_FOLDER))
    if not (config := files.read_json("config.json")):
        raise files.lacks("config.json", "model")
    return files, config


def _read_tensors(files: ModelFiles, config: dict[str, Any]) -> dict[str, np.ndarray]:
    family = _families.FAMILIES[config["model_type"]]
    return files.read_tensors(lambda name: _families.plain_name(name, family))


def _describe_adapted_head(files: ModelFiles, config: dict[str, Any]) -> dict[str, Any]:
    """Returns the settings of a classifier's head that an adapter brings and its base lacks."""
    family = _families.FAMILIES.get(str(config.get("model_type")))
    head = files.read_adapter().get(f"{family.head}.weight") if family else None
    if head is None or files.read_json(lora.CONFIG).get("task_type") not in (None, "SEQ_CLS"):
        return {}
    labels = config.get("id2label") or {}
    if len(labels) != len(head):  # PEFT saves no names of classes
        labels = {str(number): f"LABEL_{number}" for number in range(len(head))}
    return {"architectures": None, "id2label": labels}


def _shapes(network: FirstTokenClassifier) -> Any:
    """Returns the tree of a network's parameters, with shapes in the place of arrays."""
    rows = dict.fromkeys(("ids", "positions", "segments"), np.zeros(1, np.int32))
    return jax.eval_shape(network.init, jax.random.key(0), rows)["params"]


def _tokenizer(files: ModelFiles, network: FirstTokenClassifier) -> PretrainedTokenizer:
    """Opens the model's tokenizer; ValueError if it has more tokens than the network embeds."""
    tokenizer = PretrainedTokenizer(files, network.config.max_length)
    if tokenizer.size > network.vocabulary_size:
        raise files.lacks(f"embeddings for all {tokenizer.size:,} tokens of its tokenizer", "model")
    return tokenizer
