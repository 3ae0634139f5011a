"""What the compiled step of a command sends, against the formula of each algorithm."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossamer.benchmarks.analysis import traffic
from gossamer.core import learners
from gossamer.core.gossip import gossip, topology
from gossamer.core.gradient_compression import scalecom
from gossamer.core.learners_config import CompressionConfig, LearnersConfig
from gossamer.core.training import distribute, engines, init_state, train_step
from gossamer.core.training.task import Task
from gossamer.speech.config.run import SpeechConfig

N, SIZE = 8, 6400
BYTES, REDUCED = 4 * SIZE, 2 * (N - 1) / N  # of the weights; copies that an all-reduce sends
SPARSE = REDUCED * (4 + 1) / 4 / 100  # a value and a byte of index for 100 elements


def loss(params, batch, key):
    return sum(jnp.mean((x - batch.mean()) ** 2) for x in jax.tree.leaves(params)), {}


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "scheme", "always", "at_most"),
    [
        ({"algorithm": "ssgd"}, "none", REDUCED, REDUCED),
        ({"algorithm": "ssgd"}, "scalecom", SPARSE, SPARSE),
        ({"algorithm": "ssgd"}, "sparse", SPARSE, SPARSE),
        ({}, "none", 2, 2),
        ({"topology": "random_ring"}, "none", 0, 2),
        ({"topology": "one_peer_exponential"}, "none", 0, 1),
        ({"algorithm": "delay_by_one"}, "none", REDUCED, REDUCED),
        ({"local_steps": 5}, "none", 0, 2),
        ({"local_steps": 5, "algorithm": "ssgd"}, "none", 0, REDUCED),
        ({"local_steps": 5, "algorithm": "ssgd"}, "scalecom", 0, SPARSE),
    ],
)
def test_a_step_sends_only_what_its_algorithm_needs(options, scheme, always, at_most, tmp_path):
    """`always` copies of the weights outside of branches, and `at_most` in any step."""
    config = SpeechConfig(
        learners=LearnersConfig(N, engine="shard_map", **options),
        compression=CompressionConfig(scheme, dense_steps=0),
    )
    rate = optax.constant_schedule(0.1)
    optimizer = distribute.learner_optimizer(
        lambda _, optimizers=optax: optimizers.adam(0.1),
        lambda: rate,
        config.learners,
        config.compression,
        num_steps=100,
    )
    parts = {"optimizer": optimizer, "schedule": rate, "batches": None, "num_steps": 100}
    task = Task(loss=loss, params=jnp.zeros(SIZE), num_parts=2, **parts)
    with engines.open_engine(task, config, tmp_path) as engine:
        found = traffic.measure(engine.step.lower(engine.state, np.ones((N, 2))).compile())
    assert sum(x.sent for x in found.collectives if x.times >= 1) == pytest.approx(always * BYTES)
    are_equal = options == {"algorithm": "ssgd"}
    consensus = 0 if are_equal else REDUCED * (BYTES + 4)  # in logged steps
    # In their first step, local steps ask whether all learners have loaded the same weights.
    checksum = REDUCED * 8 if "local_steps" in options else 0
    assert found.most == pytest.approx(at_most * BYTES + consensus + checksum)


def sent(optimizer, params, **options):
    step = train_step(loss, optimizer, axis_name="learner", **options)
    state = init_state(params, optimizer, jax.random.key(0), num_learners=N)
    many = learners.parallelize(step, N, engine="shard_map")
    return traffic.measure(many.lower(state, np.ones((N, 2))).compile())


@pytest.mark.slow
def test_train_step_measures_no_distance_between_equal_learners():
    found = sent(optax.chain(scalecom(100), optax.sgd(0.1)), jnp.zeros(SIZE))
    assert found.most == pytest.approx(SPARSE * BYTES + REDUCED * 4 * 4)  # a flag, three metrics


@pytest.mark.slow
def test_without_global_messages_gossip_sends_only_what_is_trained_to_neighbors():
    ring = gossip.dpsgd(optax.sgd(0.1), topology.ring(N))
    optimizer = optax.selective_transform(ring, freeze_mask={"base": True, "adapter": False})
    params = {"base": jnp.zeros(SIZE), "adapter": jnp.zeros(10)}
    found = sent(optimizer, params, global_messages=False)
    assert {x.kind for x in found.collectives} == {"collective-permute"}
    assert found.most == 2 * 4 * 10


@pytest.mark.parametrize(("steps", "is_warned"), [(1037, True), (8294, False)])
def test_a_run_that_is_short_for_the_filter_is_told_so(steps, is_warned, capsys):
    config = SpeechConfig(compression=CompressionConfig("scalecom", rate=65, beta=0.1))
    engines._warn_of_backlog(config, steps)
    assert ("about 650 steps" in capsys.readouterr().err) == is_warned
