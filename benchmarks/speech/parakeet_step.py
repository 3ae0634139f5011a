"""Compares Parakeet's LoRA fine-tuning step time with `transformers` and PEFT.

    pip install torch transformers peft librosa
    gossamer bench parakeet_step accented.tsv

Both train adapters of the default rank on the same layers by AdamW with clipped gradients, from
waveforms, on batches of our default plan. PEFT has no adapters for the predictor's LSTM, and is
spared those two. transformers runs in float32 without dropout, and pads to the longest recording of
a batch. Our first epoch runs the frozen blocks, and later ones read their output from the cache.
Compiling is not timed.
"""

import argparse
import dataclasses
import functools
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import jax
import numpy as np
import optax

from gossamer.benchmarks._harness import parakeet_peers, peers, plain_errors, turns
from gossamer.core.quantization import model_cache
from gossamer.core.training import loop
from gossamer.core.training.host_memory import frugal_options, keep_freed_memory
from gossamer.speech.config.parakeet import ParakeetData, ParakeetRun
from gossamer.speech.config.run import SpeechConfig
from gossamer.speech.parakeet import quantized_weights
from gossamer.speech.parakeet.checkpoint import open_checkpoint
from gossamer.speech.training.fine_tuning import written_corpus
from gossamer.speech.training.fine_tuning.window_batches import Examples, WindowBatches
from gossamer.speech.training.parakeet import trained_part
from gossamer.speech.training.parakeet.frozen_part import FrozenPart
from gossamer.speech.training.parakeet.text_tokens import TextTokens

torch = peers.require("torch")
peft = peers.require("peft")

RUN = ParakeetRun()


@dataclasses.dataclass(frozen=True)
class Batch:
    """Waveforms, the seconds of their window, and the arrays of their texts."""

    sounds: Sequence[np.ndarray]
    seconds: float
    texts: dict[str, np.ndarray]


def main() -> None:
    parser = argparse.ArgumentParser(description="Times steps of fine-tuning Parakeet.")
    parser.add_argument("list", help="of recordings")
    parser.add_argument("--batches", type=int, default=5, help="evenly spaced in an epoch")
    parser.add_argument("--turns", type=int, default=1)
    options = parser.parse_args()
    keep_freed_memory(1 / 8)
    checkpoint = open_checkpoint("parakeet")
    batches, table = read_batches(options.list, TextTokens(checkpoint.tokens), options.batches)
    print("Recordings and seconds:", *((len(x.sounds), x.seconds) for x in batches))
    base, first = quantized_weights.load(checkpoint, 4), checkpoint.num_blocks - RUN.blocks
    part = trained_part.split_off(base, first, checkpoint.tokens.blank, checkpoint.durations)
    factors = trained_part.draw_adapters(base, first, RUN.rank, 0)
    with tempfile.TemporaryDirectory() as folder:
        model_cache.write(packed := Path(folder, "packed.safetensors"), base)
        frozen = FrozenPart("parakeet", packed, first, RUN.augmentation, 0)
        train = ours(part, factors, table)
        steps = {
            "transformers": theirs([*factors], table),
            "first epoch": lambda batch: train(frozen, make_unheard(batch)),
            "later epochs": functools.partial(train, frozen),
        }
        every = {x: functools.partial(lambda f: [*map(f, batches)], steps[x]) for x in steps}
        seconds = {name: np.median(x) for name, x in turns.alternate(every, options.turns).items()}
    for name, taken in seconds.items():
        speedup = seconds["transformers"] / taken
        print(f"{name:14}{taken / len(batches):6.2f} s a step{speedup:6.1f}")


def read_batches(name: str, tokens: TextTokens, number: int) -> tuple[list[Batch], np.ndarray]:
    """Some batches of the default plan, and the token of each label."""
    data, heard = ParakeetData(name), []
    corpus, _ = written_corpus.as_labels(written_corpus.load(data, tokens).corpus, {}, tokens)

    def note(sounds: Sequence[np.ndarray], seconds: float, _step: int | None) -> dict:
        heard.append((sounds, seconds))
        return {}

    examples = Examples(corpus.train, [(tokens.end,)] * len(corpus.train), corpus.vocabulary, note)
    plan = WindowBatches(examples, data, num_learners=1, seed=0)
    numbers = np.linspace(0, plan.count_steps(1), number + 2, dtype=int)[1:-1]
    texts = [jax.tree.map(lambda x: x[0], plan.load(number)) for number in numbers]
    batches = [Batch(x, seconds, text) for (x, seconds), text in zip(heard, texts, strict=True)]
    return batches, written_corpus.token_table(corpus.vocabulary, tokens)


def make_unheard(batch: Batch) -> Batch:
    """The batch at a slightly different volume, which the cache does not know."""
    gain = np.float32(np.random.default_rng().uniform(0.9, 1))
    return dataclasses.replace(batch, sounds=[gain * sound for sound in batch.sounds])


def ours(part: trained_part.TrainedPart, factors: dict, table: np.ndarray) -> Callable:
    optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-5))
    loss = part.loss_function(table, SpeechConfig(), None)
    step = loop.train_step(loss, optimizer)
    step = jax.jit(step, donate_argnums=0, compiler_options=frugal_options())
    state = loop.init_state(jax.device_put({"params": factors}), optimizer, jax.random.key(0))

    def run(frozen: FrozenPart, batch: Batch) -> float:
        nonlocal state
        state, metrics = step(state, batch.texts | frozen(batch.sounds, batch.seconds, 0))
        return float(metrics["loss"])

    return run


def theirs(factor_names: list[str], table: np.ndarray) -> Callable:
    model, processor = parakeet_peers.load_transformers()
    layers = {name.rpartition(".")[0] for name in factor_names if "lstm" not in name}
    config = peft.LoraConfig(r=RUN.rank, target_modules=sorted(layers))
    model = peft.inject_adapter_in_model(config, model).eval()
    trained = [x for x in model.parameters() if x.requires_grad]
    assert len(trained) == 2 * len(layers)
    optimizer = torch.optim.AdamW(trained, 1e-5, fused=True)

    def run(batch: Batch) -> float:
        inputs = processor([*batch.sounds], sampling_rate=parakeet_peers.RATE, return_tensors="pt")
        is_label = batch.texts["label_paddings"] == 0
        labels = np.where(is_label, table[batch.texts["labels"]], model.config.pad_token_id)
        labels = labels[:, : is_label.sum(1).max()]
        prefixes = np.concatenate([batch.texts["prefix"], labels], axis=1)
        labels, prefixes = (torch.tensor(x).long() for x in (labels, prefixes))
        loss = model(**inputs, decoder_input_ids=prefixes, labels=labels).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return run


if __name__ == "__main__":
    plain_errors.run(main)
