"""Peers that train one network with batch normalization, and may come and go.

    gossamer head
    RAY_ADDRESS=127.0.0.1:6379 python examples/gossip_without_waiting.py

Start the second line in as many terminals as you like, at any time. Kill one, and start it again.
"""

import argparse
import time

import jax
import numpy as np
import optax
from flax import nnx

import gossamer
from gossamer.vision.data import open_data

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


def main():
    """Trains until all peers together have made the updates."""
    parser = argparse.ArgumentParser(description="One peer of a run without a barrier.")
    parser.add_argument("--updates", type=int, default=4000, help="of all peers together")
    parser.add_argument("--pause", type=float, default=0.04, help="as if a step took so long, in s")
    options = parser.parse_args()

    data = open_data("fashion")
    pixels, labels = read(data.train)
    generator = np.random.default_rng()  # Without a seed, each peer draws other rows.
    model = create_model(nnx.Rngs(0))
    state = optax.adam(1.0).init(nnx.state(model, nnx.Param))
    schedule = jax.jit(optax.cosine_decay_schedule(2e-3, options.updates))

    with gossamer.join("fashion") as peer:
        model, state = peer.start(model, state)
        shown = 0
        while peer.progress < options.updates:
            rows = generator.integers(len(labels), size=ROWS)
            state = step(model, state, pixels[rows], labels[rows], schedule(peer.progress))
            model = peer.mix(model, state)
            time.sleep(options.pause)
            if peer.progress >= shown + options.updates // 10:
                shown = peer.progress
                print(f"{shown:5} updates, {peer.num_peers} peers", flush=True)
        model = peer.average()

    model.eval()
    pixels, labels = read(data.test)
    print(f"accuracy of the mean {np.mean(model(pixels).argmax(1) == labels):.1%}")


if __name__ == "__main__":
    main()
