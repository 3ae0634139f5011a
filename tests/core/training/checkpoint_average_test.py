"""Checkpoints of `fit` load by step, and their means are those of the states that training saw."""

import itertools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer import speech
from gossamer.core import training
from gossamer.core.runs import checkpoint

SCORES = {1: 3.0, 2: 1.0, 3: 4.0, 4: float("nan"), 5: 2.0, 6: 2.0}


def fit(step, state, batch, folder, **options):
    defaults = {"num_steps": 6, "checkpoint_every": 1, "log_every": 6, "show_progress": False}
    batches = itertools.repeat(batch)
    return training.fit(step, state, batches, run_folder=folder, **defaults | options)


def count(folder, **options):
    """Runs steps that each add 1 to the weight; returns the initial state."""
    optimizer = optax.sgd(1.0)
    step = jax.jit(gossamer.train_step(lambda x, batch, key: (-x["weight"], {}), optimizer))
    params = {"weight": jnp.zeros(()), "mask": jnp.array([0.1, -jnp.inf])}
    state = gossamer.init_state(params, optimizer, jax.random.key(0))
    validation = {"validate": lambda state: {"score": SCORES[int(state.step)]}, "validate_every": 1}
    fit(step, state, np.ones(1), folder, best_metric="score", **validation | options)
    return state


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    return folder, count(folder, keep=4, keep_best=3)


@pytest.mark.parametrize(
    ("choice", "steps"),
    [
        ({"last": 3}, [4, 5, 6]),
        ({"steps": [6, 3]}, [3, 6]),
        ({"steps": [4]}, [4]),
        ({"best": 1}, [2]),
        ({"best": 2}, [2, 5]),
        ({"best": 3}, [2, 5, 6]),
    ],
)
def test_the_chosen_steps_are_averaged(run, choice, steps):
    folder, template = run
    mean = training.average_checkpoints(folder, template, **choice)
    assert mean.params["weight"] == np.float32(np.mean(steps))
    np.testing.assert_array_equal(mean.params["mask"], template.params["mask"], strict=True)
    assert (mean.step, mean.step.dtype) == (max(steps), jnp.int32)


@pytest.mark.slow
@pytest.mark.parametrize("subfolder", ["", "checkpoints"])
def test_a_checkpointer_loads_the_steps_of_fit(run, subfolder):
    folder, template = run
    with training.Checkpointer(folder / subfolder) as checkpointer:
        for asked, expected in (4, 4), (None, 6), (3, 3):
            step, state = checkpointer.restore(template, step=asked)
            assert step == state.params["weight"] == expected
        with pytest.raises(ValueError, match=r"steps \[3, 4, 5, 6\].*`keep`"):
            checkpointer.restore(template, step=2)
    assert checkpoint.steps(folder / "checkpoints") == [3, 4, 5, 6]


@pytest.mark.slow
def test_an_own_loop_that_goes_on_from_fit_deletes_none_of_its_checkpoints(tmp_path):
    template, folder = count(tmp_path), tmp_path / "checkpoints"
    with training.Checkpointer(folder) as checkpointer:
        _, state = checkpointer.restore(template, step=5)
        checkpointer.save(6, state)
        assert checkpointer.restore(template)[1].params["weight"] == 5
    assert gossamer.from_checkpoint(folder / "6-skipped-1", template).params["weight"] == 6


def test_from_checkpoint_loads_a_step_of_fit(run):
    folder, template = run
    assert gossamer.from_checkpoint(folder / "checkpoints/5", template).params["weight"] == 5
    with pytest.raises(ValueError, match="`template` must be the whole state"):
        gossamer.from_checkpoint(folder / "checkpoints/5", template._replace(opt_state=...))


@pytest.mark.parametrize(
    ("choice", "message"),
    [
        ({}, "one of `last`, `best` and `steps`"),
        ({"last": 1, "best": 1}, "one of `last`, `best` and `steps`"),
        ({"last": 0}, "`last` must be at least 1"),
        ({"last": 5}, r"\[3, 4, 5, 6\].*`keep=5`"),
        ({"best": 4}, r"\[2, 5, 6\].*`keep_best=4`"),
        ({"steps": [2, 3]}, r"\[3, 4, 5, 6\].*`keep`"),
        ({"steps": []}, "`steps` must be some of"),
    ],
)
def test_what_was_not_kept_is_refused_with_the_remedy(run, choice, message):
    with pytest.raises(ValueError, match=message):
        training.average_checkpoints(*run, **choice)


def test_a_folder_without_checkpoints_is_refused(run, tmp_path):
    with pytest.raises(ValueError, match="`run_folder` must be a folder of `fit`"):
        training.average_checkpoints(tmp_path / "misspelled", run[1], last=1)


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "steps"), [("min", [2, 5]), ("max", [1, 3])])
def test_a_resumed_run_keeps_the_best_of_all_its_steps(mode, steps, tmp_path):
    count(tmp_path, num_steps=3, keep_best=2, best_mode=mode)
    template = count(tmp_path, keep_best=2, best_mode=mode)
    assert checkpoint.steps(tmp_path / "best") == steps
    mean = training.average_checkpoints(tmp_path, template, best=2)
    assert mean.params["weight"] == np.mean(steps)


@pytest.mark.slow
def test_a_run_that_stored_only_its_best_value_keeps_that_state(tmp_path):
    """Releases up to 0.12.0 stored `best` in place of `ranking`."""
    template = count(tmp_path, num_steps=3)
    restored = checkpoint.restore(tmp_path / "checkpoints", template)
    step, state, memory = restored or pytest.fail("no checkpoint")
    del memory["ranking"]
    checkpoint.save(tmp_path / "checkpoints", step, state, memory | {"best": 1.0})
    count(tmp_path, keep_best=2)
    assert training.average_checkpoints(tmp_path, template, best=1).params["weight"] == 2


def record(step, seen):
    """Returns a step that appends each of its states to `seen`."""

    def recording(state, batch):
        state, metrics = step(state, batch)
        seen.append(state)
        return state, metrics

    return recording


@pytest.mark.release
def test_the_mean_of_a_quantized_gossip_run_is_saved_as_a_speech_model(tmp_path):
    corpus = speech.open_data(
        {"train": [{"speech": np.ones(800, np.float32), "text": "a b"}]}, source_rate=8000
    )
    config = speech.LanguageModelConfig(size=32, embedding_size=32, dropout=0.0)
    model = gossamer.quantize(speech.LanguageModel(config, len(corpus.vocabulary)), "int4_bac")
    labels = np.random.default_rng(0).integers(1, len(corpus.vocabulary), (4, 2, 5))

    def loss(variables, y, key):
        logits = model.apply(variables, y)[:, :-1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean(), {}

    optimizer = gossamer.dpsgd(optax.adam(0.03), gossamer.topology.ring(4), order="awc")
    step = gossamer.train_step(loss, optimizer, axis_name="learner", num_parts=2)
    step, seen = gossamer.parallelize(step, 4, engine="auto"), []
    variables = jax.jit(model.init)(jax.random.key(0), labels[0])
    state = gossamer.init_state(variables, optimizer, jax.random.key(0), num_learners=4)
    state = fit(record(step, seen), state, labels, tmp_path, keep=3)

    mean = training.average_checkpoints(tmp_path, state, last=3).params
    expected = jax.tree.map(lambda *x: np.mean(x, axis=(0, 1)), *(x.params for x in seen[-3:]))
    for found, wanted in zip(*map(jax.tree.leaves, (mean, expected)), strict=True):
        np.testing.assert_allclose(found, wanted, rtol=1e-6, atol=1e-7, strict=True)
    speech.save(tmp_path / "mean.safetensors", model, mean, corpus)
    stored = speech.load_trainable(tmp_path / "mean.safetensors")
    logits = jax.jit(stored.model.apply)(stored.variables, labels[0])
    # The file stores some float layers in half precision.
    np.testing.assert_allclose(logits, jax.jit(model.apply)(mean, labels[0]), atol=1e-2)


@pytest.mark.release
def test_the_local_steps_of_nodes_are_in_the_mean(tmp_path):
    mesh = gossamer.make_mesh((2,), ("data",))
    optimizer = gossamer.across_nodes(gossamer.local_steps(optax.sgd(1.0), 100), mesh)
    step = gossamer.train_step(lambda x, batch, key: (-(x * batch).mean(), {}), optimizer)
    state = gossamer.init_state(jnp.zeros(()), optimizer, jax.random.key(0))
    # The nodes add 1 and 3 in each step, and never reach the end of a round.
    step = jax.jit(gossamer.per_node(step, mesh, batch="batch"))
    state = fit(step, state, np.array([1, 3], np.float32), tmp_path)
    assert training.average_checkpoints(tmp_path, state, last=2).params == 2 * 5.5


@pytest.mark.release
def test_straight_through_packs_the_mean_of_its_float_weights(tmp_path):
    model, rows = nn.Dense(32), np.random.default_rng(0).normal(size=(8, 32)).astype(np.float32)
    optimizer = gossamer.straight_through(optax.adam(0.03), model.apply, rows)
    step = gossamer.train_step(lambda p, x, key: (model.apply(p, x).var(), {}), optimizer)
    variables, seen = jax.jit(model.init)(jax.random.key(0), rows), []
    state = gossamer.init_state(variables, optimizer, jax.random.key(0))
    state = fit(record(jax.jit(step), seen), state, rows, tmp_path)

    mean = training.average_checkpoints(tmp_path, state, last=2)
    floats = jax.tree.map(lambda a, b: (a + b) / 2, *(x.opt_state.float_params for x in seen[-2:]))
    found, expected = (gossamer.pack_model(optimizer, x)(rows) for x in (mean.opt_state, floats))
    np.testing.assert_array_equal(found, expected)
