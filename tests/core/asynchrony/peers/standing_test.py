"""Peers that resume, stray and part: whose weights go on, and with which count."""

import numpy as np
import pytest

from gossamer.core.asynchrony.peers import standing, summary
from gossamer.core.asynchrony.peers.version_vector import VersionVector

from .network import gossip, until

SHAPES = {"kernel": (80, 64), "bias": (64,), "head": (64, 3)}


class Run:
    """Peers whose steps are noise, and which have got used to each other."""

    def __init__(self, network, number):
        self.generator = np.random.default_rng(0)
        start = {name: self.generator.normal(1, 0.1, x).astype("f4") for name, x in SHAPES.items()}
        self.peers, self.trees = network.start(*[start] * number)
        self.train_until(lambda: min(x.status.completed for x in self.peers) > 40)

    def step(self, index, length=1.0):
        def move(x):
            return x + length * 1e-3 * self.generator.normal(size=x.shape).astype("f4")

        moved = {name: move(np.asarray(x)) for name, x in self.trees[index].items()}
        self.trees[index] = self.peers[index].mix(moved)

    def train_until(self, condition):
        until(condition, lambda: [self.step(index) for index in range(len(self.peers))])

    def distance(self, tree):
        return max(np.std(x["kernel"] - tree["kernel"]) for x in self.trees)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("order", [(0, 9000, 5000), (9000, 0, 5000), (5000, 9000, 0)])
def test_after_a_restart_of_all_the_most_trained_weights_go_on_with_their_count(network, order):
    peers = [network.join(progress=progress) for progress in order]
    trees = [x.mix(np.full(5000, p, np.float32)) for x, p in zip(peers, order, strict=True)]
    gossip(peers, trees, lambda: all((tree == 9000).all() for tree in trees))
    updates = sum(one.status.updates for one in peers)
    assert all(9000 <= one.progress <= 9000 + updates for one in peers)


@pytest.mark.slow
def test_a_checkpoint_of_a_living_run_adds_nothing_to_its_count(network):
    first = network.join()
    for _ in range(50):
        first.mix(np.ones(3, np.float32))
    late = network.join(progress=30)
    np.testing.assert_array_equal(late.start(np.zeros(3, np.float32), None)[0], 1)
    assert first.progress == late.progress == 50


@pytest.mark.slow
def test_the_average_of_a_peer_that_has_not_heard_of_better_weights_is_those(network):
    fresh, resumed = network.join(), network.join(progress=9000)
    fresh.start(np.zeros(3, np.float32), None)
    resumed.start(np.full(3, 3.0, np.float32), None)
    for one in fresh, resumed:
        np.testing.assert_array_equal(one.average(), 3)
        assert one.progress == 9000


@pytest.mark.release
@pytest.mark.parametrize("number", [2, 3])
@pytest.mark.parametrize("length", [1e4, 1e30])
def test_a_step_far_too_long_harms_nobody_and_its_peer_starts_again(
    network, capsys, number, length
):
    run = Run(network, number)
    before, (stray, *others) = run.trees[1], run.peers
    for _ in range(20):  # It is the most trained one, too.
        run.step(0)
    run.step(0, length)
    run.train_until(lambda: stray.status.restarts and np.abs(run.trees[0]["bias"]).max() < 2)
    assert run.distance(before) < 0.1
    assert not any(one.status.restarts for one in others)
    said = capsys.readouterr().err
    assert f"refused the weights of {stray.name}, which have moved" in said
    assert "as by a step far too long; it takes those of" in said


@pytest.mark.slow
def test_one_element_that_leaps_is_refused(network):
    run = Run(network, 2)
    kernel = np.array(run.trees[0]["kernel"])
    kernel[7, 7] = 1e6
    run.trees[0] = run.trees[0] | {"kernel": kernel}
    run.train_until(lambda: run.peers[0].status.restarts and run.trees[0]["kernel"][7, 7] < 2)
    assert np.abs(run.trees[1]["kernel"]).max() < 2


@pytest.mark.release
@pytest.mark.parametrize("updates_of_the_lone_one", [0, 200, 900])
def test_after_a_long_partition_all_merge_in_the_most_trained_weights(
    network, updates_of_the_lone_one
):
    run = Run(network, 3)
    network.cut_off = {run.peers[2].name}
    drift = {name: np.full(shape, 2e-3, np.float32) for name, shape in SHAPES.items()}
    for index in [0, 1] * 300 + [2] * updates_of_the_lone_one:
        tree = run.trees[index]
        run.trees[index] = {x: tree[x] + drift[x] * (1 if index < 2 else -1) for x in tree}
        run.step(index)
    completed = run.peers[0].status.completed
    until(lambda: run.peers[0].status.completed > completed + 5, lambda: [run.step(0), run.step(1)])
    best = max(range(3), key=lambda index: run.peers[index].progress)
    level, progress = run.trees[best]["kernel"].mean(), run.peers[best].progress
    updates = sum(x.status.updates for x in run.peers)

    network.cut_off = set()
    run.train_until(lambda: all(abs(x["kernel"].mean() - level) < 0.05 for x in run.trees))
    since = sum(x.status.updates for x in run.peers) - updates
    assert all(abs(x.progress - progress) <= since + 50 for x in run.peers)
    completed = run.peers[2].status.completed
    run.train_until(lambda: run.peers[2].status.completed > completed + 5)


def standing_of(name, weights, *, updates, before, spread=0.01):
    """Of a peer whose last exchange was at its tenth update."""
    then = summary.summarize(before)
    running = standing.RunningSpread(then, 10, np.full(len(before), spread), num_exchanges=9)
    version = VersionVector("first", {name: updates})
    return standing.Standing(name, version, updates, summary.summarize(weights), running)


@pytest.mark.parametrize(
    ("moves", "updates", "loser"),
    [
        ((0.01, 0.01), (11, 11), None),
        ((0.05, 0.0), (11, 10), None),
        ((1.0, 0.01), (12, 11), "a"),  # a step too long
        ((1.0, 0.0), (1000, 10), "b"),  # asleep
        ((1.0, 1.0), (1000, 1001), "a"),  # apart
        ((1.0, 1.0), (12, 11), "b"),  # a new schedule for both
        ((1e3, 1.0), (1001, 1000), "a"),  # apart, and a step too long
    ],
)
def test_who_loses_whatever_the_scale_of_another_array(moves, updates, loser):
    generator = np.random.default_rng(0)
    mask = np.triu(np.full((9, 9), np.finfo(np.float32).min))
    before = [generator.normal(size=500).astype("f4"), mask]
    one, other = (
        standing_of(
            name, [before[0] + move * generator.normal(size=500), mask], updates=n, before=before
        )
        for name, move, n in zip("ab", moves, updates, strict=True)
    )
    refusal = standing.judge(one, other)
    assert (refusal and refusal.loser) == loser
    assert standing.judge(other, one) == refusal
