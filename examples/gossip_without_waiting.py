"""Peers that train one network with batch normalization, and may come and go.

    gossamer head
    RAY_ADDRESS=127.0.0.1:6379 python examples/gossip_without_waiting.py

Start the second line in as many terminals as you like, at any time. Kill one, and start it again.
With a `--checkpoint` for each, you may kill all, and start them in any order.
"""

import argparse
import os
import time
from pathlib import Path

import jax
import numpy as np
import optax
from flax import nnx, serialization

import gossamer

ROWS = 32


def read(images):
    """Pixels [images, 784] and labels."""
    pixels = np.stack([images.read(i).ravel() for i in range(len(images))])
    return pixels.astype(np.float32), np.asarray(images.labels)


def create_model(rngs):
    """Two layers; the statistics between them are averaged like the weights."""
    return nnx.Sequential(
        nnx.Linear(784, 128, rngs=rngs),
        nnx.BatchNorm(128, momentum=0.9, rngs=rngs),
        nnx.relu,
        nnx.Linear(128, 10, rngs=rngs),
    )


@nnx.jit
def step(model, state, pixels, labels, learning_rate):
    """Updates the model in place; returns the new state of the optimizer."""

    def loss(model):
        return optax.softmax_cross_entropy_with_integer_labels(model(pixels), labels).mean()

    updates, state = optax.adam(learning_rate).update(nnx.grad(loss)(model), state)
    nnx.update(model, optax.apply_updates(nnx.state(model, nnx.Param), updates))
    return state


def save(path, model, progress):
    """Writes the weights with their count of updates; a kill leaves the last file whole."""
    draft = path.with_name(path.name + ".draft")
    weights = nnx.to_pure_dict(nnx.state(model))
    draft.write_bytes(serialization.to_bytes({"weights": weights, "progress": progress}))
    draft.replace(path)


def load(path, model):
    """Gives the model the saved weights, and returns their count of updates."""
    template = {"weights": nnx.to_pure_dict(nnx.state(model)), "progress": 0}
    saved = serialization.from_bytes(template, path.read_bytes())
    nnx.update(model, saved["weights"])
    return saved["progress"]


def accuracy(model, pixels, labels):
    """The share of images that get their label."""
    logits = nnx.view(model, use_running_average=True)(pixels)
    return np.mean(logits.argmax(1) == labels)


def main():
    """Trains until all peers together have made the updates."""
    parser = argparse.ArgumentParser(description="One peer of a run without a barrier.")
    parser.add_argument("--updates", type=int, default=4000, help="of all peers together")
    parser.add_argument("--pause", type=float, default=0.04, help="as if a step took so long, in s")
    parser.add_argument("--checkpoint", type=Path, help="a file of this peer, to resume from")
    options = parser.parse_args()
    # Peers may share a GPU. `join` sees to that, but this script makes arrays before it joins.
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")

    data = gossamer.vision.open_data("fashion")
    pixels, labels = read(data.train)
    test = read(data.test)
    model = create_model(nnx.Rngs(0))
    state = optax.adam(1.0).init(nnx.state(model, nnx.Param))
    schedule = jax.jit(optax.cosine_decay_schedule(2e-3, options.updates))
    is_resumed = options.checkpoint is not None and options.checkpoint.exists()
    progress = load(options.checkpoint, model) if is_resumed else 0

    with gossamer.join("fashion", progress=progress) as peer:
        generator = np.random.default_rng(peer.seed)  # so that each peer draws other rows
        model, state = peer.start(model, state)
        shown = peer.progress
        while peer.progress < options.updates:
            rows = generator.integers(len(labels), size=ROWS)
            state = step(model, state, pixels[rows], labels[rows], schedule(peer.progress))
            peer.mix(model, state)  # changes the model in place
            time.sleep(options.pause)
            if peer.progress >= shown + options.updates // 10:
                shown = peer.progress
                if options.checkpoint:
                    save(options.checkpoint, model, shown)
                print(f"accuracy {accuracy(model, *test):.1%} after {peer.status}", flush=True)
        model = peer.average()
    print(f"accuracy of the mean {accuracy(model, *test):.1%}")


if __name__ == "__main__":
    main()
