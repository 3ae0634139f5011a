"""Peers in one process, on a post that loses, doubles and holds back their messages."""

import concurrent.futures
import contextlib
import threading
import time

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.asynchrony import _arrival, _exchanges, peer
from gossamer.core.asynchrony.peer import Peer

PATIENCE = 120.0  # seconds, which only a test that fails waits out


class Network:
    """All posts of a run. `deliver(serve, message)` carries an offer and gives its reply."""

    def __init__(self):
        self.serves, self.stack = {}, contextlib.ExitStack()
        self.deliver = lambda serve, message: serve(message)

    def join(self, **options):
        return self.stack.enter_context(Peer(lambda *x: Post(self, *x), **options))

    def start(self, *trees, **options):
        """A peer for each tree, which has made that tree by its first update."""
        peers = [self.join(**options) for _ in trees]
        for one in peers:
            one.start(trees[0], None)
        return peers, [one.mix(tree) for one, tree in zip(peers, trees, strict=True)]


class Post:
    def __init__(self, network, name, serve):
        self.network, self.name = network, name
        network.serves[name] = serve

    @property
    def peers(self):
        return [name for name in list(self.network.serves) if name != self.name]

    def find_peers(self):
        return self.peers

    def send(self, name, message):
        reply, serve = concurrent.futures.Future(), self.network.serves.get(name)

        def carry():
            try:
                if serve is None:
                    raise ConnectionError
                is_offer = b"Exchange" in message
                reply.set_result(
                    self.network.deliver(serve, message) if is_offer else serve(message)
                )
            except ConnectionError as error:
                reply.set_exception(error)

        threading.Thread(target=carry, daemon=True).start()
        return reply

    def close(self):
        self.network.serves.pop(self.name, None)


@pytest.fixture
def network(monkeypatch):
    monkeypatch.setattr(_exchanges, "_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(_exchanges, "_CODING_SHARE", 1.0)
    monkeypatch.setattr(_arrival, "_ROUND_SECONDS", 0.01)
    monkeypatch.setattr(peer, "_LINGER_SECONDS", 0.0)
    network = Network()
    with network.stack:
        yield network


def lose(serve, message):
    raise ConnectionError


def until(condition, action=lambda: None):
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end
        action()
        time.sleep(0.002)


def gossip(peers, trees, condition):
    """Lets peers mix without updates, in place, until the condition holds."""

    def mix():
        trees[:] = [one.mix(tree) for one, tree in zip(peers, trees, strict=True)]

    until(condition, mix)


def draw(number):
    generator = np.random.default_rng(0)
    shapes = {"kernel": (80, 64), "bias": (5,)}
    return [
        {name: generator.normal(size=shape).astype(np.float32) for name, shape in shapes.items()}
        for _ in range(number)
    ]


def are_at(trees, target, tolerance):
    return all(
        np.abs(tree[name] - x).max() < tolerance for tree in trees for name, x in target.items()
    )


def mean_of(trees):
    return jax.tree.map(lambda *x: np.mean(x, axis=0), *trees)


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
        x = one.mix(x + 1)
    np.testing.assert_array_equal(x, 100)
    may_arrive.set()
    trees = [x, y]
    gossip([one, other], trees, lambda: np.allclose(trees, 54))


@pytest.mark.slow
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
    monkeypatch.setattr(_arrival, "_UNREACHABLE_SECONDS", 0.1)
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
def test_the_average_is_that_of_those_who_live(network):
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


@pytest.mark.slow
def test_modules_of_nnx_share_statistics_and_keep_their_random_keys(network, nnx):
    def create(seed):
        rngs = nnx.Rngs(seed)
        model = nnx.Sequential(nnx.BatchNorm(2, momentum=0, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))
        model(jnp.full((4, 2), 2.0 * seed))
        return model

    peers, models = network.start(create(0), create(1))
    gossip(peers, models, lambda: all(np.allclose(x.layers[0].mean[...], 1) for x in models))
    keys = [jax.random.key_data(x.layers[1].rngs.key[...]) for x in (*models, create(1))]
    assert (keys[0] != keys[1]).any()
    np.testing.assert_array_equal(keys[1], keys[2])


@pytest.mark.release
def test_modules_of_equinox_keep_their_functions_and_share_their_state(network):
    eqx = pytest.importorskip("equinox")

    def create(seed):
        def layers():
            dense = eqx.nn.MLP(2, 2, 4, 1, key=jax.random.key(seed))
            return eqx.nn.Sequential([dense, eqx.nn.BatchNorm(2, "rows", momentum=0, mode="batch")])

        model, state = eqx.nn.make_with_state(layers)()
        apply = jax.vmap(model, (0, None), (0, None), axis_name="rows")
        return model, apply(jnp.ones((3, 2)), state)[1]

    def floats(tree):
        return jax.tree.leaves(eqx.filter(tree, eqx.is_inexact_array))

    starts = create(0), create(1)
    mean = dict(enumerate(mean_of([floats(x) for x in starts])))
    peers, trees = network.start(*starts)
    gossip(peers, trees, lambda: are_at([floats(x) for x in trees], mean, 1e-5))
    assert trees[1][0].layers[0].activation is starts[1][0].layers[0].activation


@pytest.mark.slow
def test_bad_arguments_are_refused(network, monkeypatch, free_address):
    with pytest.raises(ValueError, match="pytree with arrays of floats, got a dict"):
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
