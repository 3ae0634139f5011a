"""Fine-tuning of an encoder of the hub, into a folder that transformers loads."""

import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cattrs
import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core.files import whole_folder
from ...core.training.step import Loss
from ..config import Columns, LanguageRun
from ..hub import bert, text_packing
from ..hub.bert import RECORD as RECORD
from ..networks import FirstTokenClassifier
from ..texts import data
from . import _reading, corpus_path


def initial_classifier(config: LanguageRun, corpus: data.Corpus) -> bert.PretrainedClassifier:
    """The encoder under a new head; its default length fits nearly all training texts."""
    model = bert.with_new_head(config.encoder, corpus.classes, jax.random.key(config.seed))
    lengths = map(len, model.tokenizer.encode_ids([text.text for text in corpus.train]))
    length = config.max_length or min(_reading.choose_length(lengths), model.tokenizer.max_length)
    sizes = dataclasses.replace(model.network.config, dropout=config.model.dropout)
    network = model.network.clone(config=sizes)
    tokenizer = model.tokenizer.cut_to(length, config.truncation_side)
    return model._replace(network=network, tokenizer=tokenizer)


def describe(model: bert.PretrainedClassifier, corpus: data.Corpus) -> Iterator[str]:
    """The classes with their counts, and how many texts are truncated."""
    yield _reading.describe_classes(corpus)
    length = model.tokenizer.max_length
    longer = model.tokenizer.cut_to(model.network.config.max_length)
    cut = sum(len(ids) > length for ids in longer.encode_ids([text.text for text in corpus.train]))
    yield from _reading.describe_cut(cut, len(corpus.train), length)


def as_arrays(texts: list[data.Text], model: bert.PretrainedClassifier) -> dict[str, np.ndarray]:
    """Examples of `loss_function`, a text in each row."""
    ids = model.tokenizer.encode_ids([text.text for text in texts])
    rows = [[number] for number in range(len(ids))]
    batch = text_packing.lay_out(model.tokenizer, ids, rows, max(map(len, ids)))
    return batch.rows | {"label": np.array([text.label for text in texts], np.int32)}


def loss_function(network: FirstTokenClassifier, masked: float, mask_id: int, end_id: int) -> Loss:
    """The mean -log p of the labels, with a share of the tokens masked at random."""

    def loss(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        mask_key, dropout_key = jax.random.split(key)
        is_word = (batch["positions"] > 0) & (batch["ids"] != end_id)
        chosen = jax.random.bernoulli(mask_key, masked, is_word.shape) & is_word
        rows = batch | {"ids": jnp.where(chosen, mask_id, batch["ids"])}
        token_logits = network.apply(
            {"params": params}, rows, deterministic=False, rngs={"dropout": dropout_key}
        )
        logits = jnp.asarray(token_logits)[:, 0]
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
        return jnp.mean(losses), {"accuracy": jnp.mean(logits.argmax(-1) == batch["label"])}

    return loss


def accuracy(model: bert.PretrainedClassifier, texts: list[data.Text]) -> float:
    """The share of texts whose label has the largest logit."""
    predicted = bert.logits(model, [text.text for text in texts]).argmax(1)
    return float(np.mean(predicted == [text.label for text in texts]))


def save(
    run: Path, model: bert.PretrainedClassifier, name: str, corpus: data.Corpus, columns: Columns
) -> None:
    """Atomically writes the model, with a record by which its training texts are recognized."""
    record = {"corpus": corpus_path.anonymize(name), "columns": cattrs.unstructure(columns)}
    record["texts"] = data.digest(corpus.train)
    record["truncation_side"] = model.tokenizer.truncation_side
    with whole_folder.draft(run / bert.MODEL_FOLDER, keeps_others=True) as draft:
        bert.write_folder(draft, model)
        (draft / RECORD).write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
