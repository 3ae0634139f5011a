"""A trained text classifier and its packed file.

Beside the final parameters it holds variants near them (see `gossamer.core.attribution.variants`),
the vocabulary and the names of the classes, but not the path of its table.
"""

import functools
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import cattrs
import jax
import jax.numpy as jnp
import numpy as np

from ...core.attribution.blocks import Blocks
from ...core.files import whole_file
from ...core.jax_tools.trees import named_leaves, nest
from ...core.quantization.files import packed_file, packing
from ..config import Columns, EncoderConfig
from ..networks import Classifier
from ..texts import stored_columns
from ..texts.tokens import TEXTS, Tokenizer
from . import corpus_path
from .losses import Predict

PACKED = "classifier.safetensors"
FORMAT = "gossamer-classifier-1"


class TrainedClassifier(NamedTuple):
    """A classifier, ready to predict and to be explained."""

    config: EncoderConfig
    classes: tuple[str, ...]
    tokenizer: Tokenizer
    params: Any
    variants: Sequence[Any]  # parameters near `params`, at least one
    gradient_norms: np.ndarray  # [N] of the loss of each training text, at `params`
    corpus: str  # what it was trained on, see `data.load_corpus`; "" for a table, away from its run
    texts: str = ""  # digest of the training texts, see `data.digest`; "" where it was not kept

    @property
    def model(self) -> Classifier:
        """The network that `params` belong to."""
        return Classifier(self.config, len(self.tokenizer.vocabulary), len(self.classes))


def predict(
    trained: TrainedClassifier, texts: Sequence[str], *, batch_size: int = 64
) -> np.ndarray:
    """Predicts the classes of texts with a packed classifier.

    Args:
        trained: the classifier, from `load`.
        texts: N texts; one that is longer than in training is truncated.
        batch_size: texts in a batch.

    Returns:
        [N, classes] probabilities, in the order of ``trained.classes``.

    Example:
        >>> from gossamer import language
        >>> model = language.load("runs/reviews")
        >>> probabilities = language.predict(model, ["The plot was dull."])
        >>> model.classes[probabilities[0].argmax()]
    """
    ids = trained.tokenizer.encode_all(texts)
    logits = predict_ids(trained.model, trained.params, ids, batch_size=batch_size)
    return np.asarray(jax.nn.softmax(logits))


def predict_ids(
    model: Classifier, params: Any, ids: np.ndarray, *, batch_size: int = 64
) -> np.ndarray:
    """Logits [N, classes] of encoded texts [N, T]."""
    return Blocks(batch_size, padding=TEXTS).map(
        functools.partial(_jitted, Predict(model)), {"ids": ids}, params
    )


@jax.jit(static_argnums=0)
def _jitted(predict: Predict, block: Any, params: Any) -> jax.Array:
    return predict(params, block)


def save(
    path: str | os.PathLike, trained: TrainedClassifier, columns: Columns | None = None
) -> None:
    """Writes one file, atomically, in float32; `columns` are those of its training table."""
    if columns is None and not trained.tokenizer.all_scripts:  # loaded from a file of 0.1 or 0.2
        columns = stored_columns.of_early_release(has_digest=bool(trained.texts))
    columns = columns or Columns()
    trees = {"params": trained.params}
    trees |= {f"variant_{number}": tree for number, tree in enumerate(trained.variants)}
    header = {
        "format": FORMAT,
        "config": json.dumps(cattrs.unstructure(trained.config)),
        "classes": json.dumps(trained.classes),
        "vocabulary": json.dumps(trained.tokenizer.vocabulary, ensure_ascii=False),
        "max_length": str(trained.tokenizer.max_length),
        "corpus": corpus_path.anonymize(trained.corpus),
        "texts": trained.texts,
        "columns": json.dumps(cattrs.unstructure(columns)),
        "all_scripts": json.dumps(trained.tokenizer.all_scripts),
    }
    trees["gradient_norms"] = trained.gradient_norms
    whole_file.write_bytes(path, packed_file.serialize(dict(named_leaves(trees)), header))


def load(path: str | os.PathLike) -> TrainedClassifier:
    """Loads a packed text classifier, which `gossamer train classifier` writes.

    A fine-tuned encoder of the hub is not packed; `Explainer` and `hub.bert.load` open that.

    Args:
        path: the run folder, or its file classifier.safetensors.

    Raises:
        ValueError: if there is no such classifier, or its file is damaged.

    Example:
        >>> from gossamer import language
        >>> language.load("runs/reviews").classes
        ('negative', 'positive')
    """
    path, header, tensors = _read(path)
    with packing.refuse_damage(path, "classifier"):
        gradient_norms = tensors.pop("gradient_norms")
        trees = jax.tree.map(jnp.asarray, nest(tensors))
        trees.pop("common", None)  # of files of an earlier version
        # Files up to release 0.6.0 have the path of their table, whose name need not be UTF-8.
        corpus = os.fsdecode(bytes.fromhex(header.get("corpus_bytes", ""))) or header["corpus"]
        trained = TrainedClassifier(
            cattrs.structure(json.loads(header["config"]), EncoderConfig),
            tuple(json.loads(header["classes"])),
            Tokenizer(
                json.loads(header["vocabulary"]),
                int(header["max_length"]),
                all_scripts=header.get("all_scripts") == "true",
            ),
            trees.pop("params"),
            [trees[name] for name in sorted(trees, key=lambda name: int(name.split("_")[1]))],
            gradient_norms,
            corpus or corpus_path.find(path.parent),
            header.get("texts", ""),
        )
        packing.check_layers(trained.params, trained.config.layers)
        ids = jax.ShapeDtypeStruct((1, trained.tokenizer.max_length), jnp.int32)
        like = jax.eval_shape(trained.model.init, jax.random.key(0), ids)["params"]
        for tree in (trained.params, *trained.variants):
            packing.check_like(tree, like)
        return trained


def load_columns(path: str | os.PathLike[str]) -> Columns:
    """How the training table of a stored classifier was read, for `data.load_corpus`."""
    path, header, _ = _read(path)
    if "columns" not in header:
        return stored_columns.of_early_release(has_digest=bool(header.get("texts")))
    with packing.refuse_damage(path, "classifier"):
        return stored_columns.restore(json.loads(header["columns"]))


def _read(path: str | os.PathLike[str]) -> tuple[Path, Any, Any]:
    """The packed file, its header and its tensors."""
    file = Path(path) / PACKED if Path(path).is_dir() else Path(path)
    remedy = "train a model with `gossamer train classifier`"
    return file, *packing.read_tensors(file, (FORMAT,), "classifier", remedy)
