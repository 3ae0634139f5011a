"""One task, whatever carries its learners, in a folder that knows its run and its data."""

import dataclasses
import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossamer.core.learners_config import CompressionConfig, LearnersConfig
from gossamer.core.runs.data_digest import digest
from gossamer.core.training import distribute, engines, runner
from gossamer.core.training.numbered_batches import NumberedBatches
from gossamer.core.training.runner import Task

COMPLETE, DENSE = LearnersConfig(topology="complete"), CompressionConfig()
TARGETS = np.arange(4.0, dtype=np.float32)  # of the learners; their mean is 1.5


@dataclasses.dataclass(frozen=True)
class Config:
    learners: LearnersConfig = COMPLETE
    compression: CompressionConfig = DENSE
    steps: int = 60
    seed: int = 0
    log_every: int = 20
    checkpoint_every: int = 20
    run: str | None = None


class Targets(NumberedBatches):
    def load(self, number):
        return {"target": TARGETS[:, None], "number": np.full((4, 1), number)}


def make_task(config, **options):
    def loss(params, batch, key):
        del key
        return jnp.mean((params["x"] - batch["target"]) ** 2) / 2, {"x": params["x"]}

    def rate(factor=1.0):
        return optax.constant_schedule(0.1 * factor)

    optimizer = distribute.learner_optimizer(
        lambda rate: optax.sgd(rate()),
        rate,
        config.learners,
        config.compression,
        num_steps=config.steps,
    )
    return Task(
        loss=loss,
        params={"x": jnp.asarray(5.0)},
        optimizer=optimizer,
        schedule=rate(),
        batches=Targets(),
        num_steps=config.steps,
        **options,
    )


@pytest.mark.release
@pytest.mark.parametrize("engine", ["vmap", "shard_map", "pmap", "threads"])
def test_learners_find_the_mean_under_every_engine(engine, tmp_path):
    config = Config(LearnersConfig(topology="complete", engine=engine))
    trained = runner.train(make_task(config), config, tmp_path, show_progress=False)
    # Without a barrier a quick learner pulls the mean towards its own target.
    tolerance = 0.8 if engine == "threads" else 0.01
    assert float(trained.model.params["x"]) == pytest.approx(1.5, abs=tolerance)
    assert trained.state.params["x"].shape == (4,)
    again = runner.train(make_task(config), config, tmp_path, show_progress=False)
    assert again.model.params == trained.model.params


@pytest.mark.release
def test_the_best_model_is_given(tmp_path):
    config = Config(steps=4)
    distances = []

    def validate(model):
        distances.append(abs(float(model.params["x"]) - 4.7))  # passed by on the way
        return {"distance": distances[-1]}

    task = make_task(config, validate=validate, validate_every=1, best_metric="distance")
    trained = runner.train(task, config, tmp_path, show_progress=False)
    assert abs(float(trained.model.params["x"]) - 4.7) == min(distances) < distances[-1]


@pytest.mark.release
def test_a_first_loss_comes_first(tmp_path):
    config = Config(steps=3)

    def still(params, batch, key):
        del batch, key
        return 0.0 * params["x"], {"x": params["x"]}

    task = make_task(config, first=(still, 2))
    trained = runner.train(task, config, tmp_path, show_progress=False)
    assert float(trained.model.params["x"]) == pytest.approx(5.0 - 0.1 * 3.5, rel=1e-6)
    threads = Config(LearnersConfig(engine="threads"))
    with pytest.raises(ValueError, match="`first` needs learners in step, got the engine threads"):
        runner.train(make_task(threads, first=(still, 2)), threads, tmp_path / "other")


@pytest.mark.slow
def test_a_folder_belongs_to_one_run_and_its_data(tmp_path):
    folder, data = tmp_path / "run", digest({"texts": ["a", "b"], "classes": ["x"]})
    config = Config(run="run")
    runner.check_run(config, folder)
    assert runner.open_run(config, folder, data) == folder
    runner.open_run(dataclasses.replace(config, run="elsewhere"), folder, data)
    with pytest.raises(ValueError, match=r"steps is 60 there and 5 here"):
        runner.check_run(Config(steps=5), folder)
    with pytest.raises(ValueError, match=r"texts \(2 then, 3 now\)\. Put the data back .* --run"):
        runner.open_run(config, folder, digest({"texts": "abc", "classes": ["x"]}))


def test_a_folder_without_digests_or_newer_fields_opens(tmp_path):
    runner.open_run(Config(), tmp_path, digest({"texts": ["a"]}))
    (tmp_path / "data.json").unlink()
    stored = json.loads((tmp_path / "config.json").read_text())
    del stored["compression"], stored["learners"]["weight_noise"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    runner.open_run(Config(), tmp_path, digest({"texts": ["b"]}))
    with pytest.raises(ValueError, match=r"weight_noise is 0\.0 there and 0.1 here"):
        runner.check_run(Config(LearnersConfig(weight_noise=0.1)), tmp_path)


def test_training_seconds_are_kept(tmp_path):
    path = tmp_path / "result.json"
    runner.write_result(path, {"accuracy": 0.5}, 12.0)
    runner.write_result(path, {"accuracy": 0.6})
    assert json.loads(path.read_text()) == {"accuracy": 0.6, "training_seconds": 12.0}


@pytest.mark.slow
def test_learners_that_do_not_wait_share_the_rate_of_the_run():
    config = Config(LearnersConfig(engine="threads", topology="complete"))
    optimizer = make_task(config).optimizer
    state = optimizer.init({"x": jnp.ones(())})
    updates, _ = jax.jit(optimizer.update)({"x": jnp.ones(())}, state, progress=jnp.asarray(8))
    assert float(updates["x"]) == pytest.approx(-0.1, rel=1e-6)


@pytest.mark.slow
def test_the_consensus_distance_is_measured_at_the_steps_that_are_logged(tmp_path):
    config = Config(LearnersConfig(), log_every=2)  # on a ring, where the replicas differ
    with engines.open_engine(make_task(config), config, tmp_path) as engine:
        state, first = engine.step(engine.state, next(engine.batches))
        _, second = engine.step(state, next(engine.batches))
    assert np.isnan(first["consensus_distance"]).all()
    assert (second["consensus_distance"] > 0).all()


def test_a_resumed_run_keeps_its_order_of_gossip_and_refuses_another(tmp_path):
    begun = Config(LearnersConfig(order="awc"))
    runner.open_run(begun, tmp_path, digest({}))
    assert runner.as_begun(Config(LearnersConfig()), tmp_path) == begun
    other = runner.as_begun(Config(LearnersConfig(order="atc")), tmp_path)
    with pytest.raises(ValueError, match='order is "awc" there and "atc" here'):
        runner.check_run(other, tmp_path)


@pytest.mark.release
def test_a_folder_that_does_not_say_which_arrays_are_compressed_goes_on_with_all(tmp_path):
    def train(config):
        params = {"x": jnp.asarray(5.0), "large": jnp.ones(1000)}
        task = dataclasses.replace(make_task(config), params=params)
        runner.open_run(config, tmp_path, digest({}))
        return runner.train(task, config, tmp_path, show_progress=False).state

    config = Config(LearnersConfig(algorithm="ssgd"), CompressionConfig("scalecom"), steps=20)
    assert runner.as_begun(config, tmp_path) == config
    every = dataclasses.replace(config, compression=CompressionConfig("scalecom", every_array=True))
    before = train(every)
    with pytest.raises(ValueError, match="every_array is true there and false here"):
        runner.check_run(runner.as_begun(config, tmp_path), tmp_path)
    stored = json.loads((tmp_path / "config.json").read_text())
    del stored["compression"]["every_array"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    after = train(runner.as_begun(config, tmp_path))
    np.testing.assert_array_equal(after.params["x"], before.params["x"])
    assert after.opt_state[0].residual["x"].shape == (4,)


@pytest.mark.slow
def test_an_elastic_run_goes_on_with_another_number_of_learners(tmp_path):
    class Rows(NumberedBatches):
        def __init__(self, number, last):
            self.number, self.last = number, last

        def load(self, number):
            return {"target": TARGETS[: self.number, None] + 0 / (number < self.last)}

    def train(last, **options):
        config = Config(LearnersConfig(order="awc", **options), steps=21)
        runner.open_run(config, tmp_path, {})
        task = dataclasses.replace(make_task(config), batches=Rows(config.learners.number, last))
        return runner.train(task, config, tmp_path, show_progress=False)

    with pytest.raises(ZeroDivisionError):
        train(20, number=4)
    with pytest.raises(ValueError, match="number is 4 there and 3 here"):
        train(21, number=3)
    found = train(21, number=3, elastic=True).state
    mean = 1.5 + 3.5 * 0.9**20  # of the four; then one step of each toward its own target
    np.testing.assert_allclose(found.params["x"], mean + 0.1 * (TARGETS[:3] - mean), rtol=1e-6)
    assert len({*map(bytes, np.asarray(jax.random.key_data(found.key)))}) == 3


def with_statistics(config):
    """A task whose batches all have the statistic 3; the running one starts at 0."""
    task = make_task(config, statistics={"mean": jnp.zeros(())}, statistics_decay=0.5)

    def loss(params, batch, key):
        value, metrics = task.loss(params, batch, key)
        return value, (metrics, {"mean": jnp.full((), 3.0)})

    return dataclasses.replace(task, loss=loss)


@pytest.mark.release
def test_asynchronous_learners_keep_statistics_and_go_on_in_another_number(tmp_path):
    def train(make, steps, number):
        config = Config(LearnersConfig(number, engine="threads", elastic=True), steps=steps)
        return runner.train(make(config), config, tmp_path, show_progress=False)

    # Checkpoints up to release 0.3 are those of a task without statistics.
    before = train(make_task, 40, 4)
    opened = train(with_statistics, 40, 4)
    np.testing.assert_array_equal(opened.state.params["x"], before.state.params["x"])
    assert opened.model.statistics == {"mean": 0}
    after = train(with_statistics, 100, 2)
    assert after.state.steps.shape == (2,)
    assert after.state.steps.sum() == 200
    assert after.state.steps.min() >= 40
    # A learner that made no update has still been averaged with one that made all.
    np.testing.assert_allclose(after.model.statistics["mean"], 3, rtol=1e-3)
    assert 0 <= after.model.params["x"] <= 1


@pytest.mark.parametrize(
    "engine",
    [
        pytest.param("threads", marks=pytest.mark.slow),
        pytest.param("ray", marks=pytest.mark.release),
    ],
)
def test_real_learners_of_delay_by_one_take_the_simulated_steps(engine, tmp_path):
    def train(engine):
        config = Config(LearnersConfig(algorithm="delay_by_one", engine=engine), steps=8)
        return runner.train(make_task(config), config, tmp_path / engine, show_progress=False)

    np.testing.assert_allclose(
        train(engine).state.params["x"], train("vmap").state.params["x"], 1e-6
    )


@pytest.mark.slow
def test_a_run_resumes_on_other_devices_but_not_asynchronously(tmp_path):
    def open_with(engine):
        config = Config(LearnersConfig(topology="complete", engine=engine))
        runner.open_run(config, tmp_path, {})
        return config

    config = open_with("vmap")
    task = dataclasses.replace(make_task(config), num_steps=20)
    runner.train(task, config, tmp_path, show_progress=False)
    config = open_with("auto")
    state = runner.train(make_task(config), config, tmp_path, show_progress=False).state
    assert len(state.step.devices()) == 4
    np.testing.assert_allclose(state.params["x"].mean(), 1.5 + 3.5 * 0.9**60, rtol=1e-5)
    with pytest.raises(ValueError, match="engine"):
        open_with("threads")
