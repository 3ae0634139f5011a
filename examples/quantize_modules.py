"""Networks of flax linen, flax nnx and equinox in 4 bits, without changing them.

    python examples/quantize_modules.py

Each network learns to tell two spirals apart, in its library's usual loop. One line quantizes it,
and one deploys it: to a file in the working folder, from which it is opened and scored.
"""

import equinox
import flax.linen as nn
import flax.nnx as nnx
import jax
import jax.numpy as jnp
import optax

import gossamer

WIDTH, STEPS = 64, 300
OPTIMIZER = optax.adam(optax.cosine_decay_schedule(1e-2, STEPS))


@jax.jit(static_argnames="number")
def draw(seed, number=512):
    """Points of two spirals [number, 2], and which one they are of [number]."""
    keys = jax.random.split(jax.random.key(seed), 3)
    labels = jax.random.bernoulli(keys[0], shape=(number,))
    radii = jax.random.uniform(keys[1], (number,), minval=0.1)
    angles = 7 * radii + jnp.pi * labels
    points = radii[:, None] * jnp.stack([jnp.cos(angles), jnp.sin(angles)], axis=-1)
    return points + 0.02 * jax.random.normal(keys[2], points.shape), labels


def loss(network, points, labels):
    """The cross-entropy of a function from points to logits [number, 1]."""
    return optax.sigmoid_binary_cross_entropy(network(points)[:, 0], labels).mean()


def with_linen(points):
    """The logits of the deployed perceptron of flax linen."""
    module = nn.Sequential([nn.Dense(WIDTH), nn.tanh, nn.Dense(WIDTH), nn.tanh, nn.Dense(1)])
    model = gossamer.quantize(module)

    @jax.jit
    def step(variables, state, batch):
        gradients = jax.grad(lambda v: loss(lambda x: model.apply(v, x), *batch))(variables)
        updates, state = OPTIMIZER.update(gradients, state)
        return optax.apply_updates(variables, updates), state

    variables = model.init(jax.random.key(0), points)
    state = OPTIMIZER.init(variables)
    for seed in range(STEPS):
        variables, state = step(variables, state, draw(seed))

    gossamer.pack_model(model, variables).save("linen.safetensors")
    small = gossamer.load_pretrained("linen.safetensors", module)
    return small(points)


def with_nnx(points):
    """The logits of the deployed perceptron of flax nnx."""

    def make():
        rngs = nnx.Rngs(0)
        first, second, last = (
            nnx.Linear(*sizes, rngs=rngs) for sizes in ((2, WIDTH), (WIDTH, WIDTH), (WIDTH, 1))
        )
        return nnx.Sequential(first, nnx.tanh, second, nnx.tanh, last)

    @nnx.jit
    def step(model, optimizer, batch):
        optimizer.update(model, nnx.grad(loss)(model, *batch))

    model = gossamer.quantize(make())
    optimizer = nnx.Optimizer(model, OPTIMIZER, wrt=nnx.Param)
    for seed in range(STEPS):
        step(model, optimizer, draw(seed))

    gossamer.pack_model(model).save("nnx.safetensors")
    return gossamer.load_pretrained("nnx.safetensors", make()).module(points)


def with_equinox(points):
    """The logits of the deployed perceptron of equinox, which takes one point at a time."""
    module = equinox.nn.MLP(2, 1, WIDTH, 2, jax.nn.tanh, key=jax.random.key(0))
    model = gossamer.quantize(module)

    @equinox.filter_jit
    def step(model, state, batch):
        gradients = equinox.filter_grad(lambda model: loss(jax.vmap(model), *batch))(model)
        updates, state = OPTIMIZER.update(gradients, state)
        return equinox.apply_updates(model, updates), state

    state = OPTIMIZER.init(equinox.filter(model, equinox.is_inexact_array))
    for seed in range(STEPS):
        model, state = step(model, state, draw(seed))

    gossamer.pack_model(model).save("equinox.safetensors")
    return jax.vmap(gossamer.load_pretrained("equinox.safetensors", module).module)(points)


def main():
    """Prints the accuracy of each network."""
    points, labels = draw(STEPS, number=10_000)  # a seed that training does not use
    for train in (with_linen, with_nnx, with_equinox):
        answers = train(points)[:, 0] > 0
        print(f"{train.__name__:13} {100 * jnp.mean(answers == labels):.1f}% right in 4 bits")


if __name__ == "__main__":
    main()
