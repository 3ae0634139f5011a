"""The recipes of arXiv:2112.01433 as studies, against its section 4 and its table 6."""

from dataclasses import replace
from typing import get_args

import jax
import numpy as np
import optax
import pytest

from gossamer.vision import models, recipe
from gossamer.vision.config import CifarTask, ImageNetTask
from gossamer.vision.models.catalog import CATALOG
from gossamer.vision.study_config import StudyConfig

# By the sizes in the table, two of its networks are not those that have their names here.
AS_IN_THE_PAPER = {"efficientnet_b0": "efficientnet_b0_2019", "shufflenet": "shufflenet_v2"}
STUDIES = {
    "cifar": StudyConfig(
        tuple(AS_IN_THE_PAPER.get(name, name) for name in get_args(CifarTask)),
        data="cifar10",
        batch_size=1024,
        steps=15_625,
        learning_rate=0.1,
        warmup=0.0,
    ),
    "imagenet": StudyConfig(
        get_args(ImageNetTask),
        data="imagenet2012",
        size=224,
        batch_size=256,
        steps=500_400,
        learning_rate=0.1,
        schedule="imagenet",
        warmup=0.05,
        warmup_from=1 / 32,
    ),
}
MEBIBYTES = {  # in the order of the table
    "cifar": [11.11, 42.95, 76.45, 42.63, 26.54, 12.27, 8.76, 4.82, 23.53, 34.82],
    "imagenet": [233.08, 506.83, 506.85, 97.49, 95.48, 109.41],
}


def runs(name, batch=1, **changes):
    study = replace(STUDIES[name], methods=("dpsgd_pairs",), batches=(batch,), **changes)
    study = replace(study, width=1.0, learners=16)
    study.check()
    return study.runs()


@pytest.mark.parametrize("name", MEBIBYTES)
def test_the_networks_have_the_papers_sizes(name):
    """`catalog_test` counts the weights of each entry."""
    sizes = [4 * CATALOG[run.network].num_parameters / 2**20 for run in runs(name)]
    assert sizes == pytest.approx(MEBIBYTES[name], abs=0.01)  # the table's last digit


@pytest.mark.parametrize(
    ("name", "network", "batch", "images", "epochs", "rates"),
    [
        ("cifar", "vgg19", 8, 50_000, 320, {0: 0.8, 159: 0.8, 161: 0.08, 241: 0.008}),
        ("imagenet", "resnet50", 32, 1_281_167, 100, {0: 0.1, 6: 3.2, 29: 3.2, 89: 0.032}),
        ("imagenet", "alexnet", 32, 1_281_167, 100, {0: 0.01, 31: 0.032, 91: 0.00032}),
    ],
)
def test_the_rates_by_epoch_at_a_batch_of_8192(name, network, batch, images, epochs, rates):
    base_rate = 0.01 if network == "alexnet" else 0.1  # a tenth without batch norm
    config = runs(name, batch, networks=(network,), learning_rate=base_rate)[0].config
    assert (config.data.batch_size, config.learners.number) == (8192, 16)
    assert round(config.optimizer.steps * 8192 / images) == epochs
    assert sorted(config.learners.build().matrix()[0])[-3:] == [0, 0.5, 0.5]  # one partner
    steps = np.array(list(rates)) * images // 8192
    # The warm-up takes its first rate as a difference from the peak, which is 32 times as large.
    found = jax.vmap(recipe.schedule(config.optimizer))(steps)
    np.testing.assert_allclose(found, list(rates.values()), rtol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("run", [*runs("cifar"), *runs("imagenet")], ids=lambda run: run.network)
def test_a_learner_takes_a_step_at_full_size(run):
    config = replace(run.config, learners=replace(run.config.learners, number=1))
    classes, side = 10 if run.study.data == "cifar10" else 1000, config.data.size
    network, key = models.create(run.network, classes), jax.random.key(0)
    generator = np.random.default_rng(0)
    batch = {
        "images": generator.standard_normal((2, side, side, 3), np.float32),
        "targets": np.eye(2, classes, dtype=np.float32),
    }

    def draw(x):  # by NumPy, since compiling `init` takes as long as the step
        return (generator.random(x.shape, np.float32) - 0.5) * (x.size / x.shape[-1]) ** -0.5

    shapes = jax.eval_shape(network.init, key, batch["images"])
    optimizer, loss = recipe.optimizer(config, None), recipe.loss_function(config, network)

    @jax.jit
    def descent(variables, batch):
        gradients, _ = jax.grad(loss, has_aux=True)(variables, batch, key)
        updates, _ = optimizer.update(gradients, optimizer.init(variables), variables)
        return -optax.tree.vdot(updates, gradients)

    assert 0 < descent({"params": jax.tree.map(draw, shapes["params"])}, batch) < np.inf
