"""Without compression, a step under `per_node` gives every result of the unchanged program."""

import functools

import pytest

import gossamer
from gossamer import testing
from gossamer.testing import training

from . import idioms


@pytest.mark.release
@pytest.mark.parametrize("seed", range(40))
def test_a_program_of_random_idioms_means_what_it_meant(seed):
    names = idioms.choose(seed)
    print(names)  # which pytest shows for a failure
    mesh = idioms.make_mesh(names)
    testing.assert_same_training(
        functools.partial(idioms.train, names, mesh),
        *idioms.make_optimizers(names),
        mesh=mesh,
        batch=1,
        batch_axis=int(names["steps_in_a_call"] == "scan"),
    )


# What makes one example's gradient depend on the others, or on its position in the batch. The
# last of each kind takes their place.
JOINS_EXAMPLES = {
    "noise": ("mixup", "standardized", "stratified", "key_by_position", "sometimes", "normal"),
    "loss": (
        "sum",
        "masked",
        "by_class",
        "root",
        "balanced",
        "contrastive",
        "decorrelation",
        "mean",
    ),
    "metric": ("spread", "first", "welford", "confusions"),
    "accumulation": ("by_scan", "by_slices", "in_one_piece"),
    "companion": ("plain_optimizer", "second_optimizer"),
}


@pytest.mark.release
@pytest.mark.parametrize("seed", range(16))
@pytest.mark.filterwarnings("ignore:`local_batch` divides all arrays")  # the unused class weights
def test_with_independent_examples_both_meanings_agree(seed, monkeypatch):
    names = idioms.choose(seed)
    for kind, (*joining, replacement) in JOINS_EXAMPLES.items():
        names[kind] = replacement if names[kind] in joining else names[kind]
    print(names)
    on_own_examples = functools.partial(gossamer.per_node, local_batch=True)
    monkeypatch.setattr(training, "per_node", on_own_examples)
    mesh = idioms.make_mesh(names)

    def train(*arguments):
        history = idioms.train(names, mesh, *arguments)
        for logged, *_ in history:
            logged.pop("norm", None)  # which is that of a node's own gradient
        return history

    testing.assert_same_training(
        train,
        *idioms.make_optimizers(names),
        mesh=mesh,
        batch=1,
        batch_axis=int(names["steps_in_a_call"] == "scan"),
    )
