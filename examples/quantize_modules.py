"""Networks of flax linen, flax nnx and equinox in 4 bits, without changing them.

    python examples/quantize_modules.py

`gossamer.quantize` traces a function and quantizes the products of the weights that a policy names.
Each network is trained in float to classify two spirals, calibrated on one batch, fine-tuned in 4
bits, and deployed as packed codes.
"""

import equinox
import flax.linen as nn
import flax.nnx as nnx
import jax
import jax.numpy as jnp
import optax

import gossamer
from gossamer.core.quantization import CHANNEL, pact_plus, sawb_plus

SIZES = (2, 64, 64, 1)
BITS = sawb_plus(4, CHANNEL)  # a scale for each output, wherever a weight has this axis
ACTIVATIONS = ((".*", pact_plus(4)),)


def draw(key, number=512):
    """Points of two spirals [number, 2], and which one they are of [number]."""
    keys = jax.random.split(key, 3)
    labels = jax.random.bernoulli(keys[0], shape=(number,))
    radii = jax.random.uniform(keys[1], (number,), minval=0.1)
    angles = 7 * radii + jnp.pi * labels
    points = radii[:, None] * jnp.stack([jnp.cos(angles), jnp.sin(angles)], axis=-1)
    return points + 0.02 * jax.random.normal(keys[2], points.shape), labels


class Linen(nn.Module):
    """A perceptron of flax linen, whose weights are ``[in, out]``."""

    @nn.compact
    def __call__(self, x):
        """Logits of points."""
        for size in SIZES[1:-1]:
            x = nn.tanh(nn.Dense(size)(x))
        return nn.Dense(SIZES[-1])(x)


def linen():
    """A function of parameters and points, the parameters, and the pattern of its weights."""
    network = Linen()
    params = network.init(jax.random.key(0), jnp.zeros((1, 2)))
    return network.apply, params, ".*kernel"


def equinox_module():
    """The function, parameters and weight pattern of equinox's MLP; weights are [out, in]."""
    network = equinox.nn.MLP(2, 1, 64, 2, jax.nn.tanh, key=jax.random.key(0))
    params, rest = equinox.partition(network, equinox.is_array)
    return lambda params, x: jax.vmap(equinox.combine(params, rest))(x), params, ".*weight"


def nnx_module():
    """The function, parameters and weight pattern of a perceptron of flax nnx."""
    rngs = nnx.Rngs(0)
    network = nnx.Sequential(
        nnx.Linear(2, 64, rngs=rngs),
        nnx.tanh,
        nnx.Linear(64, 64, rngs=rngs),
        nnx.tanh,
        nnx.Linear(64, 1, rngs=rngs),
    )
    graph, params = nnx.split(network)
    return lambda params, x: nnx.merge(graph, params)(x), params, ".*kernel.*"


def train(apply, variables, steps, rate):
    """Variables trained to classify the spirals."""
    optimizer = optax.adam(optax.cosine_decay_schedule(rate, steps))

    def advance(carry, key):
        def loss(variables):
            points, labels = draw(key)
            logits = apply(*variables, points)[:, 0]
            return optax.sigmoid_binary_cross_entropy(logits, labels).mean()

        variables, state = carry
        updates, state = optimizer.update(jax.grad(loss)(variables), state)
        return (optax.apply_updates(variables, updates), state), None

    keys = jax.random.split(jax.random.key(1), steps)
    run = jax.jit(lambda carry: jax.lax.scan(advance, carry, keys)[0][0])
    return run((variables, optimizer.init(variables)))


def main():
    """Prints the accuracy of each network."""
    points, labels = draw(jax.random.key(2), 10_000)
    for make in (linen, equinox_module, nnx_module):
        function, params, weights = make()

        def accuracy(apply, *variables):
            predicted = jax.jit(apply)(*variables, points)[:, 0] > 0
            return f"{100 * jnp.mean(predicted == labels):.1f}%"

        (params,) = train(function, (params,), steps=300, rate=1e-2)
        network = gossamer.quantize(function, gossamer.Policy(((weights, BITS),), ACTIVATIONS))
        clips = network.init(params, points[:512])
        rounded = accuracy(network.apply, params, clips)
        learned = train(network.apply, (params, clips), steps=150, rate=2e-3)
        packed = network.deploy(*learned, points[:1])
        print(
            f"{make.__name__:15} float {accuracy(function, params)}, rounded to 4 bits {rounded}, "
            f"trained in 4 bits {accuracy(network.apply, packed, learned[1])}"
        )


if __name__ == "__main__":
    main()
