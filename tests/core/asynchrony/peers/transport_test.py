"""Peers and learners on a real head, on this machine's loopback address."""

import contextlib
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.asynchrony.peers import transport

GOSSAMER = [sys.executable, "-c", "import sys, gossamer.cli.main as m; sys.exit(m.main())"]
EXAMPLE = Path(__file__).parents[4] / "examples" / "gossip_without_waiting.py"
PATIENCE = 300.0  # seconds, which only a test that fails waits out


@contextlib.contextmanager
def running(*command, until=""):
    """A process, once it has printed a line with these words."""
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, **options) as process:
        try:
            if until:
                read_until(process, until)
            yield process
        finally:
            process.terminate()


def read_until(process, words):
    lines = []
    for line in process.stdout:
        lines.append(line)
        if words in line:
            return "".join(lines)
    raise AssertionError("".join(lines))


# Runs ``GATE SCRIPT ARGUMENTS`` at one update a second for as long as the file GATE exists. At its
# own pace a run may be over before a busy machine has started the next peer. It cannot stand still,
# since a newcomer takes the optimizer's state from a `mix`.
GATED = """
import os, runpy, sys, time
from gossamer.core.asynchrony import Peer

gate, sys.argv, mix = sys.argv[1], sys.argv[2:], Peer.mix

def gated_mix(*arguments):
    if os.path.exists(gate):
        time.sleep(1)
    return mix(*arguments)

Peer.mix = gated_mix
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def example(gate, *options):
    return sys.executable, "-c", GATED, str(gate), str(EXAMPLE), *options


@contextlib.contextmanager
def slowed(gate):
    gate.touch()
    yield
    gate.unlink()


@pytest.mark.release
@pytest.mark.checkout
def test_the_example_survives_a_kill_and_its_statistics_are_right(ray_head, nnx, tmp_path):
    gate = tmp_path / "gate"
    peer = example(gate, "--updates", "1500")
    with ray_head(), running(*peer) as first, running(*peer, until="2 peers") as killed:
        killed.kill()
        with running(*peer) as newcomer:
            with slowed(gate):
                arrival = read_until(newcomer, "joins with")
            outputs = [x.communicate(timeout=PATIENCE)[0] for x in (first, newcomer)]
    assert re.search(r"joins with the weights of \S+, after [1-9]", arrival), arrival
    for output in outputs:
        assert float(re.search(r"accuracy of the mean (.*)%", output)[1]) > 78


@pytest.mark.release
@pytest.mark.checkout
@pytest.mark.parametrize("order", [("new", "early", "late"), ("late", "early", "new")])
def test_the_example_resumes_from_its_best_checkpoint_in_any_order(ray_head, nnx, tmp_path, order):
    gate = tmp_path / "gate"

    def peer(name):
        checkpoint = "--checkpoint", str(tmp_path / name)
        return example(gate, "--updates", "2000", "--pause", "0.03", *checkpoint)

    with ray_head(), contextlib.ExitStack() as stack:
        with running(*peer("late"), until="accuracy") as late:
            (tmp_path / "early").write_bytes((tmp_path / "late").read_bytes())
            saved = read_until(late, "after 1,200 updates").splitlines()[-1]
            late.kill()
        with slowed(gate):
            peers = [stack.enter_context(running(*peer(name), until="gossamer:")) for name in order]
        outputs = [x.communicate(timeout=PATIENCE)[0] for x in peers]
    best = float(re.search(r"accuracy (.*)%", saved)[1])
    for output in outputs:
        assert float(re.search(r"accuracy of the mean (.*)%", output)[1]) >= best, outputs
    assert sum(int(x.replace(",", "")) for x in last_counts(outputs)) < 1500, outputs


def last_counts(outputs):
    """The own updates that each peer has last shown; from scratch they would be 2,000 in all."""
    return [counts[-1] for x in outputs if (counts := re.findall(r"([\d,]+) own", x))]


@pytest.mark.release
def test_two_peers_meet_at_a_head_which_shows_them_though_memory_is_short(
    ray_head, monkeypatch, capfd
):
    monkeypatch.setenv("RAY_memory_usage_threshold", "0.01")  # at which Ray kills actors
    with (
        ray_head("--show-every", "1"),
        gossamer.join("run") as first,
        gossamer.join("run") as second,
    ):
        weights = [peer.start(jnp.zeros(8), None)[0] for peer in (first, second)]
        weights[0] += 2
        end = time.monotonic() + PATIENCE
        shown, said = rf"  run  {second.name}  .* 2 peers; exchanges: [1-9]", ""
        while not (np.allclose(weights, 1, atol=1e-3) and re.search(shown, said)):
            assert time.monotonic() < end
            said += capfd.readouterr().err
            weights = [first.mix(weights[0]), second.mix(weights[1])]
            time.sleep(0.02)
    assert "lost the head" not in said


@pytest.mark.release
def test_peers_train_on_without_their_head_and_meet_again(ray_head, monkeypatch, capsys):
    monkeypatch.setattr(transport, "_SILENT_SECONDS", 8.0)

    def mix_until(condition):
        end = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < end
            trees[:] = [peer.mix(x) for peer, x in zip(peers, trees, strict=True)]
            time.sleep(0.02)

    with contextlib.ExitStack() as stack:
        with ray_head() as first_head:
            assert (Path.home() / ".ray" / "auth_token").stat().st_mode & 0o077 == 0
            with monkeypatch.context() as stranger:
                stranger.setenv("RAY_AUTH_TOKEN", "guessed")
                with pytest.raises(ConnectionError, match="has another token; copy"):
                    gossamer.join("run")
            peers = [stack.enter_context(gossamer.join("run")) for _ in range(2)]
            trees = [peer.start(jnp.zeros(100_000), None)[0] for peer in peers]
            trees[0] += 2
            mix_until(lambda: np.allclose(trees, 1, atol=1e-3))
            first_head.kill()
        mix_until(lambda: [peer.num_peers for peer in peers] == [1, 1])
        trees[0] = peers[0].mix(trees[0] + 0.008)
        np.testing.assert_allclose(trees[0], peers[0].average(), rtol=1e-6)
        with ray_head():
            mix_until(lambda: np.allclose(trees, 1.004, atol=1.5e-3))
            stack.close()
    said = capsys.readouterr().err
    assert said.count("trains on alone") == len(re.findall(r"\d is back", said)) >= 2


LEARNERS = """
import os, pathlib, sys, time
import jax, jax.numpy as jnp, optax
import gossamer
from gossamer.core.asynchrony import ray_runtime, simulation

folder = pathlib.Path(sys.argv[1])
start, key, optimizer = jnp.arange(3.0)[:, None], jax.random.key(0), optax.sgd(0.01)
gradient = lambda x, batch, key: x - jax.random.normal(key, x.shape)

def pause(learner, step):
    with open(folder / "homes", "a") as homes:  # A learner may be killed while it writes.
        print(os.environ["HOME"], file=homes)
    time.sleep(0.02)

options = {"num_updates": 10**6, "before_gradient": pause, "max_restarts": 0}
with ray_runtime.Actors(gradient, optimizer, key, gossamer.topology.ring(3), **options) as run:
    run.start(simulation.init_state(start, optimizer))
    total = 0
    for number in 1, 3, 1, 3:
        seen = set()
        while len(seen) != number:
            updates = run.advance(total + 30)
            total, seen = total + len(updates), {update.learner for update in updates[-20:]}
        print("learners:", number, flush=True)
"""


@pytest.mark.release
def test_a_run_takes_learners_as_machines_come_and_go(ray_head, tmp_path):
    node = *GOSSAMER, "node", os.environ["RAY_ADDRESS"], "--cpus", "2"
    with (
        ray_head("--cpus", "1"),
        running(sys.executable, "-c", LEARNERS, str(tmp_path)) as run,
    ):
        assert "room for 1 of 3 learners" in read_until(run, "learners: 1")
        with running(*node):
            read_until(run, "learners: 3")
        read_until(run, "learners: 1")
        with running(*node):  # although no learner may restart after a failure of its own
            read_until(run, "learners: 3")
            assert run.wait(PATIENCE) == 0
    assert set((tmp_path / "homes").read_text().splitlines()) == {os.environ["HOME"]}


@pytest.mark.parametrize(
    ("seconds_to_fail", "tries", "joins"),
    [([31, 180], 3, True), ([3], 1, False), ([31] * 9, 5, False)],
)
def test_only_a_slow_start_is_tried_again(seconds_to_fail, tries, joins, monkeypatch):
    failures, clock = iter(seconds_to_fail), mock.Mock()
    clock.monotonic.return_value = 0

    def start_courier():
        if seconds := next(failures, None):
            clock.monotonic.return_value += seconds
            raise ConnectionError("Ray's reason")
        return mock.MagicMock()

    starts = mock.Mock(side_effect=start_courier)
    monkeypatch.setattr(transport, "time", clock)
    monkeypatch.setattr(transport, "find_own_address", lambda head: "127.0.0.1")
    monkeypatch.setattr(transport.RayTransport, "_start_courier", starts)
    with contextlib.nullcontext() if joins else pytest.raises(ConnectionError, match="reason"):
        transport.RayTransport("127.0.0.1:1", "run", "peer", bytes).close()
    assert starts.call_count == tries
