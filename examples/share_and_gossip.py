"""Parameters sharded over the devices of a node (FSDP), and averaged between nodes by gossip.

    python examples/share_and_gossip.py

A node is one learner on several devices. Each of them keeps a shard of every matrix and of its
momentum, and takes a part of the node's batch; the compiler gathers a matrix where it is needed and
sums its gradient. Between nodes only neighbors exchange weights, each device its own shard, which
suits slow links. Sharding needs real devices: with fewer than eight, the CPU simulates them.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer

NODES, DEVICES, STEPS = 4, 2, 200
SIZES = ((32, 256), (256, 256), (256, 8))


def predict(params, x):
    """A perceptron."""
    for kernel in params[:-1]:
        x = jax.nn.relu(x @ kernel)
    return x @ params[-1]


def loss(params, batch):
    """Mean squared error on a batch."""
    x, y = batch
    return jnp.mean(jnp.square(predict(params, x) - y))


def main():
    """Trains, and prints what a device holds."""
    mesh = gossamer.make_mesh((NODES, DEVICES), ("data", "fsdp"))
    print("Training on", mesh.devices.flat[0].device_kind)
    local = optax.sgd(0.03, momentum=0.9)
    gossip = gossamer.dpsgd(local, gossamer.topology.ring(NODES))
    tx = gossamer.across_nodes(gossip, mesh)

    def train_step(params, state, batch):
        value, gradients = jax.value_and_grad(loss)(params, batch)
        updates, state = tx.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, value

    step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch"))
    generator = np.random.default_rng(0)
    start = [(generator.normal(size=size) / size[0] ** 0.5).astype(np.float32) for size in SIZES]
    teacher = [np.roll(kernel, 1, axis=0) for kernel in start]
    with jax.set_mesh(mesh):
        params = jax.device_put(start, jax.P("fsdp"))  # each matrix by rows, inside a node
        state = tx.init(params)
        for number in range(1, STEPS + 1):
            x = generator.normal(size=(128, SIZES[0][0])).astype(np.float32)
            batch = jax.device_put((x, predict(teacher, x)), jax.P(("data", "fsdp")))
            params, state, value = step(params, state, batch)
            if number % 50 == 0:
                print(f"step {number}: loss {float(value):.4f}")
        params = gossamer.mean_model(params, state)
    whole = sum(x.size for x in start)
    held = sum(x.addressable_shards[0].data.size for x in params)
    print(f"a device holds {held:,} of {whole:,} parameters")


if __name__ == "__main__":
    main()
