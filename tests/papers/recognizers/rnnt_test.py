"""The RNN-T's scanned and mapped training, against a plain loop over its steps."""

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.papers.recognizers import rnnt
from gossamer.papers.trials import Trials

SEED = 5


def shuffle_prefixes(key, batch, aids):
    return batch | {"prefixes": jax.random.permutation(key, batch["labels"])}


def train_in_a_loop(study, take_step, run):
    seed = int(np.random.SeedSequence([run.split, SEED]).generate_state(1)[0] >> 1)
    dropout_key, noise_key = jax.random.split(jax.random.key(seed))
    state = gossamer.init_state(run.start, rnnt._OPTIMIZER, dropout_key)
    shapes, rows = study.replicas.schedule(study.split(run.split).train_indices, seed, 4)
    assert set(shapes) == {0, 1}
    for step, rate in enumerate(np.float32(run.rates)):
        batch = {name: x[rows[step]] for name, x in study.replicas.on_device[shapes[step]].items()}
        batch = shuffle_prefixes(jax.random.fold_in(noise_key, step), batch, None)
        state.opt_state[1].hyperparams["learning_rate"] = rate
        state, _ = take_step(state, batch)
    return state.params


@pytest.mark.release
def test_mapped_splits_take_the_steps_of_a_loop(tmp_path, map_as_on_an_accelerator):
    study = rnnt.Study(rnnt.Setup(8, 1, shapes=2, first_steps=2, steps=6), None, Trials(tmp_path))
    start = rnnt._initialize(study.model, jax.random.key(0), *study.sample_inputs(0))
    runs = [rnnt.Run(0, start, np.array([1, 4, 2, 3]) / 1e3), rnnt.Run(1, start, np.full(4, 1e-3))]
    map_as_on_an_accelerator()
    trained = study.train(study.model, runs, SEED, lambda _: shuffle_prefixes)

    def distance(first, second):
        return float(optax.tree.norm(optax.tree.sub(*jax.device_get((first, second)))))

    take_step = jax.jit(rnnt._make_step(study.model, 16))
    for run, found in zip(runs, trained, strict=True):
        expected = train_in_a_loop(study, take_step, run)
        # Adam magnifies the rounding errors of gradients near zero.
        assert distance(found, expected) < 1e-3 * distance(start, expected)
