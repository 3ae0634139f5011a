"""Writes the reference for tests/core/attribution/kronecker_peer_test.py, without gossamer.

    pip install torch kronfluence==1.0.1
    python tools/kronfluence_scores.py tests/core/attribution/kronfluence.npz

The file holds a small network's weights, its examples, and kronfluence's EK-FAC scores in float64.
It has no grouped convolution, since kronfluence only approximates the gradients of those.
"""

# pyright: reportMissingImports=false
import argparse
import dataclasses
import tempfile
from typing import Any

import kronfluence
import numpy as np
import torch
from torch import nn

DAMPING = 1e-4
NUM_EXAMPLES, NUM_QUERIES = 40, 4
WIDTH, HEADS, CLASSES = 4, 2, 3


class _Network(nn.Module):
    """Two convolutions, self-attention over the pixels, and a dense head."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(2, WIDTH, 3, stride=2, padding=1)
        self.second = nn.Conv2d(WIDTH, WIDTH, 2)
        self.query, self.key, self.value, self.out = (nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, images: Any) -> Any:
        tokens = self.second(self.conv(images).tanh()).flatten(2).mT
        projections = [layer(tokens) for layer in (self.query, self.key, self.value)]
        heads = [x.unflatten(2, (HEADS, -1)).transpose(1, 2) for x in projections]
        attended = nn.functional.scaled_dot_product_attention(*heads).transpose(1, 2).flatten(2)
        return self.head((tokens + self.out(attended)).tanh().mean(1))


class _Classification(kronfluence.Task):
    def compute_train_loss(self, batch: Any, model: Any, sample: bool = False) -> Any:
        images, labels = batch
        return nn.functional.cross_entropy(model(images), labels, reduction="sum")

    def compute_measurement(self, batch: Any, model: Any) -> Any:
        return self.compute_train_loss(batch, model)


def _in_float64(arguments: Any) -> Any:
    names = [name for name, value in vars(arguments).items() if value is torch.float32]
    return dataclasses.replace(arguments, **dict.fromkeys(names, torch.float64))


def main() -> None:
    """Scores random examples, and writes the file that the command line names."""
    parser = argparse.ArgumentParser(description="Writes kronfluence's scores for a small network.")
    parser.add_argument("output")
    output = parser.parse_args().output
    torch.manual_seed(0)
    network, task = _Network().double(), _Classification()
    images = torch.randint(-3, 4, (NUM_EXAMPLES, 2, 5, 5)).double()
    labels = torch.randint(CLASSES, (NUM_EXAMPLES,))
    arrays = {**network.state_dict(), "images": images, "labels": labels}
    train = list(zip(images, labels, strict=True))

    with tempfile.TemporaryDirectory() as folder:
        model = kronfluence.prepare_model(network, task)
        analyzer = kronfluence.Analyzer(
            "run", model, task, cpu=True, disable_tqdm=True, output_dir=folder
        )
        fitting = _in_float64(kronfluence.FactorArguments(use_empirical_fisher=True))
        analyzer.fit_all_factors("factors", train, per_device_batch_size=8, factor_args=fitting)
        analyzer.compute_pairwise_scores(
            "scores",
            "factors",
            train[:NUM_QUERIES],
            train,
            per_device_query_batch_size=NUM_QUERIES,
            per_device_train_batch_size=8,
            score_args=_in_float64(kronfluence.ScoreArguments(damping_factor=DAMPING)),
        )
        arrays["scores"] = analyzer.load_pairwise_scores("scores")["all_modules"]
    np.savez_compressed(output, damping=DAMPING, **{name: x.numpy() for name, x in arrays.items()})


if __name__ == "__main__":
    main()
