"""Rows of the attribution methods, which take gradients inside."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax

from gossamer.core import attribution
from gossamer.core.attribution import directional
from gossamer.core.training import landscape, weight_noise

from ..arrays import draw
from .table import row

ORDER = np.array([[0, 1, 2], [3, 4, 5]])


def predict(params, example):
    return jnp.tanh(example[:3] @ params["dense"]["kernel"] + params["dense"]["bias"])


def divergence(outputs, example):
    return jnp.sum((outputs - example[3:]) ** 2) / 2


def loss(params, example):
    return divergence(predict(params, example), example)


def weights(seed):
    return {"dense": {"kernel": 0.3 * draw(3, 2, seed=seed), "bias": 0.1 * draw(2, seed=seed)}}


def examples(number, seed):
    return draw(number, 5, seed=(seed, number))


def scoring(method, seed, /, num_queries=2, **options):
    """A row of two arguments: the weights with the training set, and the queries."""

    def score(model, queries):
        return method(loss, *model, queries, **options)

    return score, (weights(seed), examples(6, seed)), examples(num_queries, seed)


@row("core.attribution.tracin_f", "core.attribution.noisy_variants", of_paper=True)
def tracin_f(seed):
    def method(loss, params, train, queries):
        variants = attribution.noisy_variants(params, jax.random.key(0), number=2)
        return attribution.tracin_f(loss, variants, train, queries)

    return scoring(method, seed)


@row("core.attribution.tracin", "core.attribution.stepped_variants", of_paper=True)
def tracin_of_a_divided_training_set(seed):
    def score(model, train):
        params, queries = model
        variants = attribution.stepped_variants(loss, params, [train[0]], step_size=0.1)
        return attribution.tracin(loss, [params, *variants], train, queries, engine="gradient")

    return score, (weights(seed), examples(2, seed)), examples(6, seed)


@row("core.attribution.gradient_dot")
def gradient_dot_of_one_query(seed):
    return scoring(attribution.gradient_dot, seed, num_queries=1)


@row("core.attribution.gradient_dot")
def gradient_dot_of_a_loss_that_closes_over_data(seed):
    def score(model, shift):
        return attribution.gradient_dot(lambda params, x: loss(params, x + shift), *model)

    return score, (weights(seed), examples(6, seed), examples(2, seed)), draw(5, seed=seed)


@row("core.attribution.gradient_cosine")
def gradient_cosine(seed):
    return scoring(attribution.gradient_cosine, seed, num_queries=4)


@row("core.attribution.self_influence")
def self_influence(seed):
    return functools.partial(attribution.self_influence, loss), weights(seed), examples(6, seed)


@row("core.attribution.directional.directional_scores")
def directional_scores(seed):
    def score(vectors, model):
        return directional.directional_scores(loss, model[0], vectors, model[1])

    vectors = jax.tree.map(lambda *x: np.stack(x), weights(seed + 3), weights(seed + 6))
    return score, vectors, (weights(seed), examples(6, seed))


@row("core.attribution.sketch_gradients")
def sketches(seed):
    sketch = functools.partial(attribution.sketch_gradients, loss, size=2)
    return lambda *x: sketch(*x, jax.random.key(0)), weights(seed), examples(6, seed)


@row("core.attribution.influence_function", "core.attribution.CG", of_paper=True)
def influence_by_cg(seed):
    return scoring(attribution.influence_function, seed, method=attribution.CG(), damping=2.0)


@row("core.attribution.CG", gradients=False)
def influence_with_a_divided_training_set(seed):
    def score(model, train):
        return attribution.influence_function(loss, model[0], train, model[1], damping=2.0)

    return score, (weights(seed), examples(2, seed)), examples(6, seed)


@row("core.attribution.LiSSA", "core.attribution.Fisher", gradients=False)
def influence_by_lissa(seed):
    options = {"method": attribution.LiSSA(steps=20), "curvature": attribution.Fisher(loss)}
    return scoring(attribution.influence_function, seed, **options, damping=1.0)


@row("core.attribution.Arnoldi", "core.attribution.GaussNewton", gradients=False)
def influence_by_arnoldi(seed):
    curvature = attribution.GaussNewton(predict, divergence)
    options = {"method": attribution.Arnoldi(rank=2, steps=4), "curvature": curvature}
    return scoring(attribution.influence_function, seed, **options)


@row("core.attribution.EKFAC", gradients=False)
def influence_by_ekfac(seed):
    curvature = attribution.GaussNewton(predict, divergence)
    return scoring(attribution.influence_function, seed, method="ekfac", curvature=curvature)


@row("core.attribution.Hessian", "core.attribution.Fisher", "core.attribution.GaussNewton")
def curvatures(seed):
    def multiply(trees, block):
        (params, vector), shares = trees, np.full(6, 1 / 6, np.float32)
        kinds = attribution.Hessian(loss), attribution.Fisher(loss)
        kinds += (attribution.GaussNewton(predict, divergence),)
        return [curvature(params, block, shares, vector) for curvature in kinds]

    return multiply, (weights(seed), weights(seed + 3)), examples(6, seed)


@row("core.attribution.representer_scores")
def representer_scores(seed):
    def score(train, queries):
        return attribution.representer_scores(*train, *queries, l2=0.1)

    train = examples(6, seed), draw(6, 3, seed=seed)
    return score, train, (examples(2, seed), np.int32([seed, 0]))


@row("core.attribution.train_unrolled")
def unrolled_training(seed):
    def train(params, data):
        optimizer = optax.sgd(0.1, momentum=0.5)
        return attribution.train_unrolled(loss, optimizer, params, data[0], ORDER, data[1])

    return train, weights(seed), (examples(6, seed), 1 + 0.1 * draw(6, seed=seed))


@row("core.attribution.metagradient_scores", gradients=False)
def metagradients(seed):
    def method(loss, *arguments):
        return attribution.metagradient_scores(loss, optax.sgd(0.1), *arguments, ORDER)

    return scoring(method, seed)


@row("core.training.weight_noise.perturb", of_paper=True)
def weight_noise_in_the_loss(seed):
    noisy = weight_noise.perturb(lambda params, x, key: (loss(params, x), {}), 0.1)
    return lambda *x: noisy(*x, jax.random.key(0)), weights(seed), draw(5, seed=seed)


@row("core.training.landscape.smoothed_gradient")
def smoothed_gradient(seed):
    def smooth(params, data):
        gradient, key = jax.grad(lambda x: jnp.sum(jnp.cos(x))), jax.random.key(data)
        return landscape.smoothed_gradient(gradient, params, key, scale=0.5, axis_name=None)

    return smooth, draw(4, seed=seed), np.int32(seed)
