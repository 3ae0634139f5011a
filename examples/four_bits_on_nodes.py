"""A whole training of a flax model in four bits on several nodes, which resumes on fewer.

    python examples/four_bits_on_nodes.py --nodes 4 --steps 100
    python examples/four_bits_on_nodes.py --nodes 2 --steps 200    # goes on from the checkpoint

Those nodes share the devices. For two processes, on one machine or two with a shared folder:

    python examples/four_bits_on_nodes.py --cluster localhost:12345,2,0 &
    python examples/four_bits_on_nodes.py --cluster localhost:12345,2,1

Copy this file, and replace `Net` and `read`. docs/two_machines.md explains its steps.
"""

import argparse
import math
from pathlib import Path

import flax.linen as nn
import jax
import numpy as np
import optax
from jax.experimental import multihost_utils

import gossamer
from gossamer.core import processes, training

BATCH_SIZE = 192  # of all nodes together; it stays when their number changes
LOG_EVERY = 50  # steps
SYNC_EVERY = 10  # 20 rounds in 200 steps suit two nodes; on more nodes, plan about 100 rounds


class Net(nn.Module):
    """From pixels [images, 784] to the logits of ten kinds of clothing [images, 10]."""

    @nn.compact
    def __call__(self, x):
        """Returns the logits. By its name, `diloco` knows the output layer."""
        hidden = nn.relu(nn.Dense(128)(x))
        return nn.Dense(10, name="head")(hidden)


def read(images):
    """Returns pixels [images, 784] and labels [images]."""
    pixels = np.stack([images.read(i).ravel() for i in range(len(images))])
    return (pixels / 255 - 0.3).astype(np.float32), np.asarray(images.labels)


def load_batch(data, step, mesh):
    """Returns the whole batch of a step, of which each process holds the rows of its devices."""
    rows = np.random.default_rng(step).integers(len(data[0]), size=BATCH_SIZE)
    own_rows = np.split(rows, jax.process_count())[jax.process_index()]
    by_rows = jax.NamedSharding(mesh, jax.P(mesh.axis_names))
    return [jax.make_array_from_process_local_data(by_rows, x[own_rows]) for x in data]


def train(model, data, mesh, num_nodes, num_steps, checkpoints):
    """Trains up to a step, from the latest checkpoint on; returns the mean of the nodes."""
    tx = gossamer.diloco(3e-3, sync_every=SYNC_EVERY)
    tx = gossamer.across_nodes(tx, mesh, num_nodes=num_nodes)

    def loss_of(params, inputs, labels):
        logits = model.apply(params, inputs)
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    def train_step(params, state, batch):
        loss, gradients = jax.value_and_grad(loss_of)(params, *batch)
        updates, state = tx.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch"))
    params = jax.jit(model.init)(jax.random.key(0), data[0][:1])  # one seed for all processes
    params = jax.device_put(params, jax.NamedSharding(mesh, jax.P()))
    state = tx.init(params)

    with training.Checkpointer(checkpoints) as checkpointer:
        steps_done, (params, state) = checkpointer.restore((params, state))  # on any mesh
        for number in range(steps_done + 1, num_steps + 1):
            batch = load_batch(data, number, mesh)
            params, state, loss = step(params, state, batch)
            checkpointer.step(number, (params, state))
            if jax.process_index() == 0 and (number % LOG_EVERY == 0 or number == num_steps):
                print(f"step {number}: loss {float(loss):.3f}", flush=True)
    return jax.device_get(gossamer.mean_model(params, state))  # all processes take part


def main():
    """Trains, writes the model in four bits, and scores that file."""
    parser = argparse.ArgumentParser(description="A model in four bits on several nodes.")
    parser.add_argument("--cluster", help="HOST:PORT,NUMBER,INDEX, or slurm, ompi, mpi4py, k8s")
    parser.add_argument("--nodes", type=int, help="by default one for each process, or two")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--run", type=Path, default=Path("runs/four-bits"), help="for the results")
    options = parser.parse_args()
    if options.cluster:
        processes.join(options.cluster)  # before anything else uses JAX
        nodes = options.nodes or jax.process_count()
        shape = nodes, jax.device_count() // nodes
    else:
        nodes = options.nodes or 2
        shape = math.gcd(nodes, jax.device_count()), 1
    mesh = gossamer.make_mesh(shape, ("data", "device"))
    if jax.process_index() == 0:
        print(f"Training {nodes} nodes on {jax.devices()[0].device_kind}")

    images = gossamer.vision.open_data("fashion")
    model = gossamer.quantize(Net())
    checkpoints = options.run.absolute() / "checkpoints"
    params = train(model, read(images.train), mesh, nodes, options.steps, checkpoints)

    if jax.process_index() == 0:
        file = options.run / "model.safetensors"
        gossamer.pack_model(model, params).save(file)
        small = gossamer.load_pretrained(file, Net())
        inputs, labels = read(images.test)
        accuracy = np.mean(small(inputs).argmax(-1) == labels)
        print(f"{file}: {file.stat().st_size:,} bytes, {accuracy:.1%} of the test images right")
    # JAX ends a process that is much later than the others at the exit.
    multihost_utils.sync_global_devices("the file is written")


if __name__ == "__main__":
    main()
