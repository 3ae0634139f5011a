"""Compares Whisper's fine-tuning step time with `transformers` on PyTorch.

    pip install torch transformers
    gossamer bench whisper_step accented.tsv

Both train all weights in float32 by AdamW with clipped gradients, on batches of our default plan.
transformers pads each recording to 30 s, as it must, and texts to the longest.  Our adapters on a
4-bit base are timed too.  Features and compiling are not timed.
"""

import argparse
import functools
from collections.abc import Callable

import jax
import numpy as np
import optax

from gossamer.benchmarks._harness import peers, plain_errors, turns
from gossamer.core.training import loop
from gossamer.core.training.host_memory import keep_freed_memory
from gossamer.speech.config.run import SpeechConfig
from gossamer.speech.config.whisper import WhisperData, WhisperRun
from gossamer.speech.hub.whisper_files import open_checkpoint
from gossamer.speech.jobs.fine_tuning.whisper import token_loss, trainable_weights
from gossamer.speech.jobs.fine_tuning.window_batches import Examples, WindowBatches
from gossamer.speech.recognizers.whisper import quantized_weights
from gossamer.speech.recognizers.whisper.tokens import WhisperTokens
from gossamer.speech.training import written_corpus

torch = peers.require("torch")
transformers = peers.require("transformers")


def main() -> None:
    parser = argparse.ArgumentParser(description="Times steps of fine-tuning Whisper.")
    parser.add_argument("list", help="of English recordings")
    parser.add_argument("--model", default="openai/whisper-tiny")
    parser.add_argument("--batches", type=int, default=4, help="evenly spaced in an epoch")
    parser.add_argument("--turns", type=int, default=1)
    options = parser.parse_args()
    keep_freed_memory(1 / 8)
    checkpoint, run = open_checkpoint(options.model), WhisperRun()
    tokens, data = WhisperTokens(checkpoint), WhisperData(options.list, "en")
    corpus, _ = written_corpus.as_labels(written_corpus.load(data, tokens).corpus, {}, tokens)
    prefixes = [tuple(tokens.prefix("en"))] * len(corpus.train)
    examples = Examples(
        corpus.train, prefixes, corpus.vocabulary, functools.partial(token_loss.hear, 80)
    )
    plan = WindowBatches(examples, data, num_learners=1, seed=0)
    numbers = np.linspace(0, plan.count_steps(1), options.batches + 2, dtype=int)[1:-1]
    batches = [jax.tree.map(lambda x: x[0], plan.load(number)) for number in numbers]
    print("Recordings and frames:", *(batch["features"].shape[:2] for batch in batches))
    table, load = written_corpus.token_table(corpus.vocabulary, tokens), quantized_weights.load
    steps = {
        "transformers": theirs(options.model, table),
        "all weights": ours(trainable_weights.all_weights(load(checkpoint, tokens, 32)), table),
        "adapters": ours(
            trainable_weights.adapters(load(checkpoint, tokens, 4), run.rank, 0), table
        ),
    }
    every = {name: functools.partial(lambda f: [*map(f, batches)], x) for name, x in steps.items()}
    seconds = {name: np.median(x) for name, x in turns.alternate(every, options.turns).items()}
    for name, taken in seconds.items():
        print(
            f"{name:14}{taken / len(batches):6.2f} s a step{seconds['transformers'] / taken:6.1f}"
        )


def ours(trainables: trainable_weights.Trainables, table: np.ndarray) -> Callable:
    optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-5))
    config = SpeechConfig(augmentation=WhisperRun().augmentation)
    loss = token_loss.loss_function(config, trainables.apply, table)
    step = jax.jit(loop.train_step(loss, optimizer), donate_argnums=0)
    state = loop.init_state(jax.device_put(trainables.params), optimizer, jax.random.key(0))

    def run(batch: dict) -> float:
        nonlocal state
        state, metrics = step(state, batch)
        return float(metrics["loss"])

    return run


def theirs(name: str, table: np.ndarray) -> Callable:
    folder = open_checkpoint(name).find_processor()[0].parent
    model = transformers.WhisperForConditionalGeneration.from_pretrained(folder).float().train()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)

    def run(batch: dict) -> float:
        features, lengths = batch["features"], (batch["label_paddings"] == 0).sum(1)
        features = np.pad(features, [(0, 0), (0, 3000 - features.shape[1]), (0, 0)], "edge")
        labels = np.pad(batch["labels"], [(0, 0), (0, 1)])[:, : lengths.max() + 1]
        targets = np.where(np.arange(labels.shape[1]) <= lengths[:, None], table[labels], -100)
        targets = np.concatenate([batch["prefix"][:, 1:], targets], axis=1)
        loss = model(torch.tensor(features).mT, labels=torch.tensor(targets).long()).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return run


if __name__ == "__main__":
    plain_errors.run(main)
