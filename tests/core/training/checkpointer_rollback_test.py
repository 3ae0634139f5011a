"""Which checkpoint `Checkpointer` resumes from: after exceptions, with NaN, and on request."""

import contextlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.training import Checkpointer

TEMPLATE = {"weights": jnp.zeros(2)}


class LossSpikeError(Exception):
    pass


def list_names(folder):
    return sorted(entry.name for entry in folder.iterdir())


def make_state(value):
    return {"weights": jnp.full(2, value, jnp.float32)}


def advance(folder, num_steps, error=None):
    """Trains, and then fails; returns the step that the run has resumed from."""
    ending = pytest.raises(type(error)) if error else contextlib.nullcontext()
    with ending, Checkpointer(folder) as checkpointer:
        first_step, _ = checkpointer.restore(TEMPLATE)
        if num_steps:
            checkpointer.step(first_step + num_steps, TEMPLATE)
        if error:
            raise error
    return first_step


@pytest.mark.slow
@pytest.mark.parametrize("checks_before_step", [True, False])
def test_a_loop_that_raises_at_a_loss_spike_recovers(tmp_path, checks_before_step):
    """It either keeps the ruined weights from `step`, or goes back to the regular checkpoint."""

    def train(last_step, bad_batch=None, restored_step=None):
        with Checkpointer(tmp_path, keep=1) as checkpointer:
            first_step, state = checkpointer.restore({"weight": np.float32(0)}, step=restored_step)
            for step in range(first_step, last_step):
                gradient = state["weight"] - (1e9 if step == bad_batch else 1)
                state = {"weight": np.float32(state["weight"] - gradient / 4)}
                is_spike = abs(gradient) > 100
                if not (is_spike and checks_before_step):
                    checkpointer.step(step + 1, state)
                if is_spike:
                    raise LossSpikeError
        return first_step, state["weight"]

    train(30)
    with pytest.raises(LossSpikeError):
        train(60, bad_batch=34)
    first_step, weight = train(60, restored_step=None if checks_before_step else 30)
    assert (first_step, weight) == (34 if checks_before_step else 30, pytest.approx(1))


@pytest.mark.slow
@pytest.mark.parametrize("error", [ValueError(), SystemExit(1), SystemExit(75)], ids=repr)
def test_a_run_resumes_from_its_last_step_however_often_it_has_failed(tmp_path, error):
    assert [advance(tmp_path, steps, error) for steps in (5, 0, 1, 5, 0)] == [0, 5, 5, 6, 11]


@pytest.mark.slow
def test_checkpoints_after_exceptions_displace_no_regular_one(tmp_path):
    for error in None, None, ValueError(), NameError(), SystemExit(75):
        advance(tmp_path, 1, error)
    assert list_names(tmp_path) == ["1", "2", "4", "5"]


@pytest.mark.slow
def test_failures_with_a_regular_checkpoint_between_them_lose_no_step(tmp_path):
    errors = ValueError(), None, ValueError(), None
    assert [advance(tmp_path, 10, error) for error in errors] == [0, 10, 20, 30]
    assert list_names(tmp_path) == ["30", "40"]


def test_save_writes_at_once_and_restore_takes_a_step(tmp_path):
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.restore(TEMPLATE)
        checkpointer.save(1, make_state(1))
        checkpointer.step(1, make_state(1))
        checkpointer.step(2, make_state(2))
        checkpointer.save(2, make_state(2))
        assert {"1", "2"} <= set(list_names(tmp_path))
        with pytest.raises(ValueError, match=r"`step` must be one of the steps \[1, 2\].*got 3"):
            checkpointer.restore(TEMPLATE, step=3)
        with pytest.raises(ValueError, match="`steps_done` must be at least 2"):
            checkpointer.save(1, TEMPLATE)
        step, state = checkpointer.restore(TEMPLATE, step=1)
        assert step == state["weights"][0] == 1
        checkpointer.step(2, make_state(7))
    for name, value in ("2", 7), ("2-skipped-1", 2):
        assert gossamer.from_checkpoint(tmp_path / name, TEMPLATE)["weights"][0] == value


@pytest.mark.slow
def test_save_needs_no_restore(tmp_path):
    for step in 3, 5:
        with Checkpointer(tmp_path, keep=1) as best:
            best.save(step, {"weights": jnp.ones(2), "losses": [0.5] * step})
    assert list_names(tmp_path) == ["5"]
    restored = gossamer.from_checkpoint(tmp_path / "5", TEMPLATE | {"losses": []})
    assert restored["losses"] == [0.5] * 5


@pytest.mark.slow
def test_a_chosen_step_that_is_damaged_is_an_error(tmp_path):
    advance(tmp_path, 1), advance(tmp_path, 1)
    (tmp_path / "2/default/_METADATA").unlink()
    with Checkpointer(tmp_path) as checkpointer, pytest.raises(ValueError, match="another `step`"):
        checkpointer.restore(TEMPLATE, step=2)


def random(*shape):
    return jnp.asarray(np.random.default_rng(0).normal(size=shape), jnp.float32)


def spoil(array, share):
    values = np.array(array)
    values.reshape(-1)[: round(share * values.size)] = np.nan
    return jnp.asarray(values)


def resume_after(folder, template, shares, abstract=False):
    """Saves a finite step 1, and a step 2 with such shares of NaN; returns the resumed step."""
    with Checkpointer(folder) as checkpointer:
        checkpointer.save(1, template)
        checkpointer.save(2, template | {x: spoil(template[x], y) for x, y in shares.items()})
        return checkpointer.restore(jax.eval_shape(lambda: template) if abstract else template)[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("weights", "table", "share", "abstract"),
    [
        ((random, 100), (jnp.zeros, 10), 0.7, False),
        ((random, 100), (jnp.zeros, 10), 1.0, False),
        ((random, 100), (random, 10), 0.7, False),  # measured before training
        ((random, 100), (jnp.zeros, 10), 1.0, True),
        ((jnp.zeros, 10), (jnp.zeros, 1000), 0.9, False),  # larger than the model
        ((random, 10), (jnp.zeros, 1000), 0.01, False),
    ],
)
def test_an_undefined_metric_is_no_divergence(tmp_path, weights, table, share, abstract):
    template = {"weights": weights[0](weights[1]), "table": table[0](table[1])}
    assert resume_after(tmp_path, template, {"table": share}, abstract) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("initialize", "share"), [(random, 0.7), (jnp.zeros, 1.0)])
def test_diverged_weights_warn_with_a_remedy_that_works(tmp_path, initialize, share):
    template = {"weights": initialize(100), "table": jnp.zeros(10)}
    with pytest.warns(UserWarning, match="has diverged.*pass `step=2` to `restore`"):
        assert resume_after(tmp_path, template, {"weights": share}) == 1
    with Checkpointer(tmp_path) as checkpointer:
        step, state = checkpointer.restore(template, step=2)
    assert step == 2
    assert jnp.isnan(state["weights"][0])


@pytest.mark.slow
def test_one_diverged_model_of_a_stacked_sweep_loses_no_step(tmp_path):
    assert resume_after(tmp_path, {"models": random(4, 8, 8)}, {"models": 1 / 4}) == 2


@pytest.mark.slow
def test_diverged_adapters_of_a_frozen_model_go_back_with_a_log_message(tmp_path, caplog):
    template = {"frozen": random(1000), "down": random(10), "up": jnp.zeros(10)}
    assert resume_after(tmp_path, template, {"down": 1, "up": 1}) == 1
    assert "has diverged: `down`" in caplog.text
