"""Influence by kronfluence's EK-FAC, on all dense layers of a classifier of transformers."""

import functools
import tempfile
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from ...language.texts.data import Text
from . import peers

BATCH = 16  # texts


def influence(
    name: str,
    train: Sequence[Text],
    queries: Sequence[Text],
    dampings: Sequence[float | None],
    *,
    most: int = 100_000,
    together: int = 50,
) -> tuple[list[tuple[float | None, np.ndarray]], dict[str, float]]:
    """Scores [Q, N] of the log odds of the queries' labels for each damping, and seconds by stage.

    Args:
        name: of the classifier.
        train: its training texts.
        queries: texts with the labels to explain.
        dampings: None for the library's heuristic.
        most: texts from which the factors are estimated.
        together: queries whose gradients are in memory at once.
    """
    torch, transformers = peers.require("torch"), peers.require("transformers")
    library, arguments = peers.require("kronfluence"), peers.require("kronfluence.arguments")
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)

    def collate(texts: Sequence[Text]) -> dict[str, Any]:
        batch = tokenizer([x.text for x in texts], padding=True, return_tensors="pt")
        inputs = {name: batch[name] for name in ("input_ids", "attention_mask")}
        return inputs | {"labels": torch.tensor([x.label for x in texts])}

    # Batches of similar lengths have little padding; the texts of the factors stay a random sample.
    lengths = [len(x) for x in tokenizer([x.text for x in train])["input_ids"]]
    order = np.argsort(lengths, kind="stable")
    sample = set(np.random.default_rng(0).permutation(len(train))[:most].tolist())
    loading = {"dataloader_kwargs": peers.require("kronfluence.utils.dataset").DataLoaderKwargs()}
    loading["dataloader_kwargs"].collate_fn = collate
    task, seconds, scores_by_damping = _task(torch, library), {}, []
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name)
    with tempfile.TemporaryDirectory() as folder:
        model = library.prepare_model(model, task)
        analyzer = library.Analyzer("run", model, task, True, disable_tqdm=True, output_dir=folder)
        fitting = {"dataset": [train[i] for i in order.tolist() if i in sample], **loading}
        fitting["per_device_batch_size"] = BATCH
        for stage, fit in {
            "covariances": functools.partial(analyzer.fit_covariance_matrices, **fitting),
            "eigenvectors": analyzer.perform_eigendecomposition,
            "eigenvalues": functools.partial(analyzer.fit_lambda_matrices, **fitting),
        }.items():
            began = time.perf_counter()
            fit("factors")
            seconds[stage] = time.perf_counter() - began
        for damping in dampings:
            began = time.perf_counter()
            options = {
                "damping_factor": damping,
                "query_gradient_accumulation_steps": together // 5,
            }
            analyzer.compute_pairwise_scores(
                f"scores{len(scores_by_damping)}",
                "factors",
                queries,
                [train[i] for i in order.tolist()],
                per_device_query_batch_size=5,
                per_device_train_batch_size=BATCH,
                score_args=arguments.ScoreArguments(**options),
                **loading,
            )
            scores = analyzer.load_pairwise_scores(f"scores{len(scores_by_damping)}")[
                "all_modules"
            ].numpy()
            scores_by_damping.append((damping, scores[:, np.argsort(order)]))
            seconds["scores"] = time.perf_counter() - began
    return scores_by_damping, seconds


def _task(torch: Any, library: Any) -> Any:
    def logits_of(batch: Any, model: Any) -> Any:
        return model(batch["input_ids"], attention_mask=batch["attention_mask"]).logits

    class Classification(library.Task):
        def compute_train_loss(self, batch: Any, model: Any, sample: bool = False) -> Any:
            logits = logits_of(batch, model)
            drawn = torch.distributions.Categorical(logits=logits.detach()).sample()
            labels = drawn if sample else batch["labels"]
            return torch.nn.functional.cross_entropy(logits, labels, reduction="sum")

        def compute_measurement(self, batch: Any, model: Any) -> Any:
            logits = logits_of(batch, model)
            is_label = torch.nn.functional.one_hot(batch["labels"], logits.shape[1]).bool()
            others = logits.masked_fill(is_label, -torch.inf).logsumexp(1)
            return (others - logits[is_label]).sum()

        def get_attention_mask(self, batch: Any) -> Any:
            return batch["attention_mask"]

    return Classification()
