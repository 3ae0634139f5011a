"""The experiments apply the published methods, in the papers' parts of the training."""

import jax
import numpy as np
import pytest

from gossamer import speech
from gossamer.papers.recognizers import regularized_training, regularizer_study
from gossamer.papers.recognizers.regularized_training import Recipe

pytestmark = pytest.mark.slow

BATCH = {
    "log_mel": np.ones((4, 60, 2), np.float32),
    "paddings": np.zeros((4, 60), np.float32),
    "labels": np.tile(np.int32([1, 2, 3, 0]), (4, 1)),
    "index": np.arange(4),
}
ALTERNATIVES = np.tile(np.int32([[4, 4, 0, 0, 0], [5, 5, 5, 5, 5]]), (4, 1, 1))


def add_noise(recipe, progress=0.0):
    model = speech.LanguageModel(regularized_training._LANGUAGE_MODEL, 6)
    shapes = jax.eval_shape(model.init, jax.random.key(0), BATCH["labels"])
    return regularized_training.add_noise(
        jax.random.key(0),
        BATCH,
        recipe.at(progress),
        vocabulary_size=6,
        alternatives=ALTERNATIVES,
        language_model=jax.tree.map(lambda x: jax.numpy.zeros(x.shape, x.dtype), shapes),
    )


def changed(batch):
    clean = BATCH | {"prefixes": batch["labels"]}
    names = "log_mel", "labels", "prefixes"
    return {name for name in names if not np.array_equal(batch[name], clean[name])}


@pytest.mark.parametrize(
    ("method", "function"),
    [
        ("length", "drop_and_insert"),
        ("nbest", "nbest_smooth"),
        ("switchout", "bernoulli_switchout"),
        ("sampling", "top_k_sampling"),
    ],
)
def test_the_full_experiment_calls_the_published_method(method, function, monkeypatch):
    def stop(*args, **kwargs):
        raise InterruptedError

    monkeypatch.setattr(speech, function, stop)
    with pytest.raises(InterruptedError):
        add_noise(regularizer_study.TUNED[method])


@pytest.mark.release
@pytest.mark.parametrize(
    ("recipe", "early", "middle", "last"),
    [
        (Recipe(), set(), set(), set()),
        (Recipe(length=1.0), {"log_mel"}, {"log_mel"}, set()),
        (Recipe(nbest=1.0), {"labels"}, {"labels"}, set()),
        (Recipe(length=1.0, nbest=1.0), {"labels"}, {"log_mel"}, set()),
        (Recipe(switchout=10.0), {"prefixes"}, {"prefixes"}, {"prefixes"}),
        (Recipe(sampling=1.0), {"prefixes"}, {"prefixes"}, {"prefixes"}),
    ],
)
def test_each_method_changes_its_own_part_on_the_papers_schedule(recipe, early, middle, last):
    assert [changed(add_noise(recipe, x)) for x in (0.1, 0.6, 0.9)] == [early, middle, last]


def test_a_hypothesis_that_is_too_long_for_the_batch_is_not_cut_but_left_out():
    assert add_noise(Recipe(nbest=1.0))["labels"].tolist() == [[4, 4, 0, 0]] * 4
