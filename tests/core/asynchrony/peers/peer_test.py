"""What a script sees of its peer, among others in one process."""

import concurrent.futures
import threading

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.asynchrony import Status
from gossamer.core.asynchrony.peers import arrival, peer, status, transfers

from .network import PATIENCE, are_at, draw, gossip, lose, mean_of, until


@pytest.mark.release
@pytest.mark.parametrize("bits", [4, 32])
def test_peers_agree_on_their_mean_though_messages_are_lost_or_doubled(network, bits):
    generator, fates = np.random.default_rng(0), set()

    def deliver(serve, message):
        fates.add(fate := generator.choice(["fine", "lost", "reply lost", "doubled"]))
        replies = [serve(message) for _ in range({"lost": 0, "doubled": 2}.get(fate, 1))]
        if "lost" in fate:
            raise ConnectionError
        return replies[-1]

    network.deliver, starts = deliver, draw(4)
    peers, trees = network.start(*starts, bits=bits)
    # A single half that was lost or taken twice would leave the mean off by a tenth.
    gossip(peers, trees, lambda: are_at(trees, mean_of(starts), 1e-4))
    assert len(fates) == 4


@pytest.mark.slow
def test_mix_goes_on_while_an_answer_is_held_back_and_adds_it_when_it_comes(network):
    may_arrive = threading.Event()

    def deliver(serve, message):
        assert may_arrive.wait(PATIENCE)
        return serve(message)

    network.deliver = deliver
    (one, other), (x, y) = network.start(jnp.zeros(3), jnp.full(3, 8.0))
    for _ in range(100):
        x = one.mix(x + 1 / 8)
    np.testing.assert_array_equal(x, 12.5)
    may_arrive.set()
    trees = [x, y]
    gossip([one, other], trees, lambda: np.allclose(trees, 10.25))


@pytest.mark.slow
def test_offers_that_cross_give_the_mean_and_not_a_swap(network):
    both_are_sent = threading.Barrier(2)

    def deliver(serve, message):
        both_are_sent.wait(PATIENCE)
        reply = serve(message)
        both_are_sent.wait(PATIENCE)
        return reply

    network.deliver = deliver
    peers, trees = network.start(jnp.full(3, -1.0), jnp.full(3, 3.0))
    until(lambda: all(one.status.completed for one in peers))
    network.cut_off = {peers[0].name}
    np.testing.assert_array_equal([x.mix(w) for x, w in zip(peers, trees, strict=True)], 1)


@pytest.mark.release
def test_a_hung_peer_does_not_stop_the_exchanges_of_the_others(network):
    is_over = threading.Event()
    starts = draw(2)
    peers, trees = network.start(*starts)

    def hang(message):
        is_over.wait(PATIENCE)
        raise ConnectionError

    network.serves["hung"] = hang
    gossip(peers, trees, lambda: are_at(trees, mean_of(starts), 1e-4))
    del network.serves["hung"]
    is_over.set()


@pytest.mark.slow
def test_progress_counts_the_updates_of_all_also_of_those_who_left(network):
    first, second = network.join(progress=1000), network.join()
    for one, updates in (first, 7), (second, 5):
        for _ in range(updates):
            one.mix(jnp.zeros(3))
    assert (first.num_peers, second.progress) == (2, 1012)
    second.close()
    assert (first.num_peers, first.progress) == (1, 1012)
    with pytest.raises(ValueError, match="has left its run"):
        second.mix(jnp.zeros(3))


@pytest.mark.slow
def test_a_newcomer_takes_the_weights_and_on_request_the_optimizer(network):
    optimizer = optax.adam(0.1)
    first, (params, other) = network.join(), draw(2)
    params, state = first.start(params, optimizer.init(params))
    _, state = optimizer.update(params, state)
    trees = [first.mix(params, state)]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        taken = pool.submit(network.join().start, other, optimizer.init(other))
        until(taken.done, lambda: first.mix(trees[0], state))
    chex.assert_trees_all_equal(taken.result(), (params, state))
    chex.assert_trees_all_equal(network.join().mix(other), params)


@pytest.mark.slow
def test_a_newcomer_says_so_if_it_gets_no_optimizer(network, capsys):
    network.join().mix(jnp.ones(3))
    _, state = network.join().start(jnp.zeros(3), jnp.full(2, 7))
    np.testing.assert_array_equal(state, 7)
    assert "the optimizer starts afresh" in capsys.readouterr().err


@pytest.mark.slow
def test_peers_that_arrive_together_begin_one_run(network, capsys):
    peers = [network.join() for _ in range(6)]
    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        starts = list(pool.map(lambda i: peers[i].start(jnp.full(3, float(i)), None)[0], range(6)))
    assert np.ptp(starts) == 0
    assert capsys.readouterr().err.count("begins the run") == 1


def test_a_newcomer_that_reaches_nobody_does_not_begin_a_run_of_its_own(network, monkeypatch):
    monkeypatch.setattr(arrival, "_UNREACHABLE_SECONDS", 0.1)
    network.serves["behind-a-firewall"] = None
    with pytest.raises(ConnectionError, match="no weights came from the peers behind-a-firewall"):
        network.join().mix(jnp.zeros(3))


@pytest.mark.slow
def test_other_trees_are_refused_by_name(network):
    first = network.join()
    first.mix({"kernel": jnp.zeros((2, 3)), "bias": jnp.zeros(3)})
    message = rf"params\['kernel'\] is float32\[2, 4\] here and float32\[2, 3\] at {first.name}"
    with pytest.raises(ValueError, match=message):
        network.join().mix({"kernel": jnp.zeros((2, 4)), "bias": jnp.zeros(3)})
    with pytest.raises(ValueError, match="`bits` is 32 here and 4 at"):
        network.join(bits=32).mix({"kernel": jnp.zeros((2, 3)), "bias": jnp.zeros(3)})
    with pytest.raises(ValueError, match=r"\['bias'\] is absent here and float32\[3\] at first"):
        first.mix({"kernel": jnp.zeros((2, 3))})


@pytest.mark.slow
def test_weights_that_are_not_finite_reach_nobody_and_end_their_peer(network, capsys):
    (start,) = draw(1)
    (good, bad), trees = network.start(start, start)
    trees[1] = bad.mix(start | {"bias": np.full(5, np.nan, np.float32)})
    with pytest.raises(FloatingPointError, match="weights that are not finite"):
        gossip([good, bad], trees, lambda: False)
    # A newcomer greets the spoilt peer first.
    network.serves[good.name] = network.serves.pop(good.name)
    for found in good.mix(trees[0]), good.average(), network.join().mix(draw(2)[1]):
        chex.assert_trees_all_equal(found, start)
    assert "the mean is that of 1 of 2 peers" in capsys.readouterr().err


@pytest.mark.slow
def test_the_average_is_that_of_those_who_live(network, monkeypatch):
    monkeypatch.setattr(transfers, "BATCH_BYTES", 100)  # a message for each array
    network.deliver = lose
    starts = draw(4)
    peers, _ = network.start(*starts)
    peers[3].close()
    assert are_at([one.average() for one in peers[:3]], mean_of(starts[:3]), 1e-6)


@pytest.mark.slow
def test_a_peer_stays_for_the_average_of_a_slower_one(network, monkeypatch):
    monkeypatch.setattr(peer, "_LINGER_SECONDS", PATIENCE)
    network.deliver = lose
    (fast, slow), _ = network.start(jnp.zeros(3), jnp.full(3, 2.0))
    fast.average()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        pool.submit(fast.close)
        until(lambda: slow.num_peers == 1)
        np.testing.assert_array_equal(slow.average(), 1)
        slow.close()


@pytest.mark.slow
def test_alone_a_peer_changes_nothing_and_its_results_may_be_donated(network):
    step = jax.jit(lambda x: 1.1 * x + 0.1, donate_argnums=0)
    for dtype in jnp.float32, jnp.bfloat16:
        with network.join() as one:
            mixed, plain = jnp.ones(5000, dtype), jnp.ones(5000, dtype)
            for _ in range(5):
                mixed, plain = one.mix(step(mixed)), step(plain)
            assert mixed.dtype == one.average().dtype == dtype
            np.testing.assert_array_equal(mixed, plain)


@pytest.mark.slow
def test_halves_below_the_precision_of_bfloat16_are_not_lost(network):
    peers, trees = network.start(*(jnp.full(3, x, jnp.bfloat16) for x in (256, 256, 256, 264)))
    gossip(peers, trees, lambda: (np.stack(trees) == 258).all())


@pytest.mark.release
def test_arrays_stay_on_their_devices(network):
    mesh = jax.make_mesh((2,), ("model",), devices=jax.devices()[2:4])
    rows = jax.NamedSharding(mesh, jax.P("model"))
    starts = [jax.device_put(tree, {"kernel": rows, "bias": jax.devices()[5]}) for tree in draw(2)]
    peers, trees = network.start(*starts)
    gossip(peers, trees, lambda: are_at(jax.device_get(trees), mean_of(draw(2)), 1e-4))
    for tree in *trees, peers[0].average():
        assert tree["kernel"].sharding == rows
        assert tree["bias"].devices() == {jax.devices()[5]}
    with network.join() as one, jax.set_mesh(mesh):
        assert one.mix(starts[0])["kernel"].sharding == rows


def test_the_status_counts_exchanges_and_bytes_and_each_peer_has_its_seed(network):
    starts = [{"w": 1 + np.full(4000, x, np.float32)} for x in (0.0, 0.01)]
    network.deliver = lose
    peers, trees = network.start(*starts)
    assert peers[0].status.distance is None
    network.deliver = lambda serve, message: serve(message)
    gossip(peers, trees, lambda: all(x.status.completed for x in peers))
    one, other = (x.status for x in peers)
    assert isinstance(one, Status)
    assert (one.num_peers, one.refused, one.restarts) == (2, 0, 0)
    assert 0 <= one.distance < 0.02
    assert min(one.bytes_sent, other.bytes_received) > 2 * 4 * 4000  # the start, and an exchange
    assert f"{one.completed} completed, 0 refused" in str(one)
    assert peers[0].seed != peers[1].seed


@pytest.mark.slow
def test_a_peer_whose_offers_are_all_declined_warns_once(network, capsys):
    one, other = network.join(), network.join()
    network.cut_off = {other.name}
    trees = [one.mix(jnp.ones(3)), other.mix(jnp.ones(4))]
    network.cut_off = set()
    gossip([one, other], trees, lambda: min(one.status.failed, other.status.failed) > 50)
    assert capsys.readouterr().err.count("as if alone: the others have other arrays") == 2


@pytest.mark.slow
def test_a_peer_that_gets_no_answer_warns_but_not_one_without_company(network, monkeypatch, capsys):
    monkeypatch.setattr(status, "_QUIET_SECONDS", -1e9)
    network.deliver = lose
    one = network.join()
    one.mix(jnp.ones(3))
    assert "as if alone" not in capsys.readouterr().err
    network.serves["behind-a-firewall"] = None
    one.mix(jnp.ones(3))
    assert "as if alone: no answer has come" in capsys.readouterr().err


@pytest.mark.slow
def test_with_nothing_to_exchange_mix_returns_the_very_arrays(network):
    one = network.join()
    for weights in jnp.ones(5000), jnp.zeros(5000):
        assert one.mix(weights) is weights


@pytest.mark.slow
def test_loops_that_donate_reach_their_mean_and_can_average_after_a_step(network):
    step = jax.jit(lambda tree: jax.tree.map(lambda x: x + 0.0, tree), donate_argnums=0)
    starts = draw(2)
    peers, trees = network.start(*starts)

    def train():
        trees[:] = [one.mix(step(tree)) for one, tree in zip(peers, trees, strict=True)]

    until(lambda: are_at(trees, mean_of(starts), 1e-4), train)
    train()
    step(trees[0])
    assert are_at([peers[0].average()], mean_of(starts), 1e-3)


@pytest.mark.slow
def test_frozen_arrays_are_not_sent(network):
    frozen = np.random.default_rng(0).normal(size=250_000).astype(np.float32)
    peers, trees = network.start(*({"frozen": frozen} | tree for tree in draw(2)))
    before = sum(x.status.bytes_sent for x in peers)
    gossip(peers, trees, lambda: peers[0].status.completed > 10)
    sent = sum(x.status.bytes_sent for x in peers) - before
    assert sent / peers[0].status.completed < frozen.nbytes / 20


@pytest.mark.slow
def test_bad_arguments_are_refused(network, monkeypatch, free_address):
    with pytest.raises(ValueError, match="must contain floating-point arrays, got a dict"):
        network.join().mix({"count": jnp.zeros(3, int)})
    with pytest.raises(TypeError, match="arrays, not tracers"):
        jax.jit(network.join().mix)(jnp.zeros(3))
    with pytest.raises(ValueError, match="call `mix` or `start` first"):
        network.join().average()
    with pytest.raises(ValueError, match="`bits` must be 4 or 32"):
        network.join(bits=8)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    with pytest.raises(ValueError, match="start `gossamer head`, which prints it"):
        gossamer.join("run")
    with pytest.raises(ValueError, match="must be HOST:PORT"):
        gossamer.join("run", "ray://127.0.0.1:10001")
    with pytest.raises(ConnectionError, match="no head answers at"):
        gossamer.join("run", free_address())
