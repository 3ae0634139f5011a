"""Gossip that never waits, in a training loop of one's own.

    with gossamer.join("my-run", address="first:6379") as peer:
        for batch in batches:
            params, state = step(params, state, batch)
            params = peer.mix(params)

The same script runs on each machine, and may start or end at any time. Beside its gradients, a peer
averages its weights with those of random others (AD-PSGD, see `exchange`), in four bits. `mix` adds
what has arrived. No peer waits for another, so a slow or dead machine costs only its own share.

References:
    X. Cui et al., "Asynchronous Decentralized Distributed Training of Acoustic Models", 2021,
        arXiv:2110.11199.
"""

import concurrent.futures
import functools
import hashlib
import os
import queue
import secrets
import socket
import threading
import time
from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from ... import __version__
from . import _calls, _layout
from ._arrival import Arrival, is_usable
from ._calls import Calls, Weights
from ._exchanges import Exchanges
from ._layout import Description, Rest
from ._post import Post, RayPost, Serve, say
from ._ray_cluster import require_ray

_OPT_STATE_SECONDS = 30.0  # that a newcomer waits for the next `mix` of its donor
_FAREWELL_SECONDS = 2.0
_LINGER_SECONDS = 10.0  # for the last step of a slow peer, which then asks for the mean too


def join(
    name: str, address: str | None = None, *, bits: Literal[4, 32] = 4, progress: int = 0
) -> "Peer":
    """Makes this process a peer of a run, which it begins if there is none of that name.

    Args:
        name: of the run.
        address: HOST:PORT of ``gossamer head``; by default that in the variable RAY_ADDRESS.
        bits: for each weight in an exchange; 32 sends weights as they are.
        progress: updates that were made before, if all peers resume from a checkpoint.

    Returns:
        The `Peer`, which leaves the run at the end of its context.

    Raises:
        ValueError: if Ray is not installed, or there is no address.
        ConnectionError: if the head does not answer, or refuses this process's token.

    Example:
        With ``gossamer head`` at work, each machine runs::

            with gossamer.join("my-run", "first:6379") as peer:
                while peer.progress < 10_000:
                    params, state = step(params, state, next(batches))
                    params = peer.mix(params)
                params = peer.average()
    """
    if not isinstance(name, str) or not name.isprintable() or not name:
        raise ValueError(
            f'`name` must be a word that all peers share, like "my-run", got {name!r}.'
        )
    address = address or os.environ.get("RAY_ADDRESS")
    if not address:
        raise ValueError(
            "`address` is missing, and so is RAY_ADDRESS; start `gossamer head`, which prints it."
        )
    require_ray()
    return Peer(functools.partial(RayPost, address, name), bits=bits, progress=progress)


class Peer:
    """One process of a run, from `join`. Call its methods from one thread, outside of ``jax.jit``.

    Attributes:
        name: this peer's own, which no other has had.
    """

    def __init__(
        self, open_post: Callable[[str, Serve], Post], *, bits: int = 4, progress: int = 0
    ):
        if bits not in (4, 32):
            raise ValueError(f"`bits` must be 4 or 32, got {bits}.")
        if progress < 0:
            raise ValueError(f"`progress` must be at least 0, got {progress}.")
        self.name = f"{socket.gethostname()}-{secrets.token_hex(4)}"
        self._bits = bits
        self._arrival = Arrival()
        self._description: Description = {}
        self._exchanges: Exchanges | None = None
        self._rest: Rest  # of the tree that was last given
        self._shares_opt_state = False
        self._wishes = queue.SimpleQueue[concurrent.futures.Future]()  # for the optimizer's state
        self._leaving: set[str] = set()
        self._farewells = threading.Condition()  # notified of peers that leave
        self._linger_seconds = 0.0
        self._is_closed = False
        self._is_open = threading.Event()  # Messages may come before `Calls` returns.
        self._calls = Calls(
            self.name, int(progress), functools.partial(open_post, self.name), self._reply
        )
        self._is_open.set()

    @property
    def progress(self) -> int:
        """The updates of all peers, past and present, for schedules and for the end of the run.

        It never falls. The updates of others are known with a lag of a few exchanges.
        """
        return self._calls.progress

    @property
    def num_peers(self) -> int:
        """The number of living peers, this one included, as of a few seconds ago."""
        return 1 + len(self._others())

    def start(self, params: Any, opt_state: Any) -> tuple[Any, Any]:
        """Takes the weights and the optimizer's state of a living peer; the first keeps its own.

        Call it before the loop, and pass the state to `mix` too, so that others can take it.
        Without this call, the first `mix` takes the weights alone.

        Raises:
            ValueError: if the peers have other trees; it names the arrays that differ.
        """
        self._check_open()
        if self._exchanges is not None:
            raise ValueError("`start` must come once, before the first `mix`.")
        arrays, self._rest = _layout.split(params, _layout.is_weight)
        if not arrays:
            raise ValueError(
                f"`params` must be a pytree with arrays of floats, got a {type(params).__name__} "
                "without any."
            )
        self._description = self._describe(self._rest)
        self._shares_opt_state = opt_state is not None
        digest = hashlib.sha256(repr(self._description).encode()).hexdigest()
        num_bytes = sum(getattr(x, "nbytes", 0) for x in jax.tree.leaves((arrays, opt_state)))
        request = _calls.Fetch(digest, with_opt_state=opt_state is not None)
        seconds = _OPT_STATE_SECONDS + _calls.patience(num_bytes)

        found = self._arrival.fetch(self._calls, self._description, request, seconds)
        if found is None:
            say(f"{self.name} begins the run.")
        else:
            donor, weights = found
            types = zip(weights.params, self._rest.types(), strict=True)
            params = self._rest.fill([x.astype(dtype) for x, (_, dtype) in types])
            arrays, _ = _layout.split(params, _layout.is_weight)
            if opt_state is not None and self.progress:
                opt_state = _take_opt_state(opt_state, weights, donor)
            say(f"{self.name} joins with the weights of {donor}, after {self.progress:,} updates.")
        with jax.set_mesh(None):
            arrays = _layout.gather(arrays, self._rest)
            self._exchanges = Exchanges(self._calls, arrays, digest, self._bits)
        return params, opt_state

    def mix(self, params: Any, opt_state: Any = None) -> Any:
        """Counts an update, and returns its weights with what exchanges have brought meanwhile.

        It waits neither for a message nor for the device, except in a first call without `start`.

        Args:
            params: any pytree: the result of the last `mix` or `start`, after one update. All
                arrays of floats are averaged, statistics of batch normalization too. Other
                leaves, such as counters and random keys, stay this peer's own.
            opt_state: for newcomers that ask for it in `start`; it is never averaged.

        Raises:
            ValueError: if the arrays are not those of the first call, or of the other peers.
            FloatingPointError: if earlier weights were not finite. No other peer has taken them.
        """
        self._check_open()
        if self._exchanges is None:
            params, _ = self.start(params, None)
        assert self._exchanges is not None
        arrays, rest = _layout.split(params, _layout.is_weight)
        if rest.types() != self._rest.types():
            found = _layout.differences(self._describe(rest), self._description, "at first")
            raise ValueError(f"`params` must keep its arrays, but {found}.")
        self._rest, self._linger_seconds = rest, 0.0
        self._shares_opt_state = opt_state is not None
        self._calls.count_update()
        while not self._wishes.empty():
            self._wishes.get().set_result(_copy_opt_state(opt_state))
        with jax.set_mesh(None):
            return rest.fill(self._exchanges.mix(_layout.gather(arrays, rest), self._others()))

    def average(self) -> Any:
        """The mean of the weights of all living peers, which is the model to evaluate and to save.

        It waits for one transfer from each peer, while those go on training. The leaves that are
        not averaged are those of the last `mix`.
        """
        self._check_open()
        if self._exchanges is None:
            raise ValueError("`average` needs weights; call `mix` or `start` first.")
        others, begin = self._calls.post.peers, time.monotonic()
        seconds = _calls.patience(len(others) * self._exchanges.num_bytes)
        total, number = jax.device_get(self._exchanges.weights()), 1
        for _, weights in self._calls.ask_all(
            others, _calls.Fetch(self._exchanges.digest), seconds
        ):
            if is_usable(weights):
                total = [x + y for x, y in zip(total, weights.params, strict=True)]
                number += 1
        if number < self.num_peers:
            say(f"the mean is that of {number} of {self.num_peers} peers; the others sent nothing.")
        self._linger_seconds = _LINGER_SECONDS + time.monotonic() - begin
        with jax.set_mesh(None):
            return self._rest.fill(self._exchanges.narrow([x / np.float32(number) for x in total]))

    def close(self) -> None:
        """Leaves the run.

        Directly after `average`, it stays some seconds for the others, so that at the end of a run
        all of them get the mean of all.
        """
        if self._is_closed:
            return
        self._is_closed = True
        try:
            if self._exchanges is not None:
                self._exchanges.close()
            list(self._calls.ask_all(self._calls.post.peers, _calls.Farewell(), _FAREWELL_SECONDS))
            with self._farewells:
                self._farewells.wait_for(lambda: not self._others(), self._linger_seconds)
        finally:
            self._calls.post.close()

    def __enter__(self) -> "Peer":
        return self

    def __exit__(self, *exception: Any) -> None:
        self.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ValueError("this peer has left its run; use it inside its `with` block.")

    def _others(self) -> list[str]:
        return [peer for peer in self._calls.post.peers if peer not in self._leaving]

    def _describe(self, rest: Rest) -> Description:
        return {"gossamer": __version__, "`bits`": str(self._bits)} | rest.describe("params")

    def _reply(self, sender: str, request: Any) -> Any:
        """The reply to another peer, see `_calls`."""
        self._is_open.wait()
        exchanges = self._exchanges
        if isinstance(request, _calls.Greeting):
            wants_to_start, is_first = self._arrival.hear_greeting(sender)
            description = self._description if is_first or exchanges else None
            return _calls.Standing(wants_to_start, description, self._calls.updates)
        if isinstance(request, _calls.Farewell):
            with self._farewells:
                self._leaving.add(sender)
                self._farewells.notify_all()
            return None
        if exchanges is None or request.digest != exchanges.digest:
            return None
        if isinstance(request, _calls.Exchange):
            return exchanges.answer(request.offer)
        opt_state = self._wait_for_opt_state() if request.with_opt_state else None
        return Weights(jax.device_get(exchanges.weights()), opt_state)

    def _wait_for_opt_state(self) -> tuple[list[Any], Description] | None:
        """The optimizer's state of the next `mix`; between two calls a step may donate it."""
        if not (self._shares_opt_state and self.progress):
            return None
        wish = concurrent.futures.Future()
        self._wishes.put(wish)
        try:
            copy = wish.result(_OPT_STATE_SECONDS)
        except TimeoutError:
            return None
        return copy and (jax.device_get(copy[0]), copy[1])


def _copy_opt_state(opt_state: Any) -> tuple[list[Any], Description] | None:
    if opt_state is None:
        return None
    arrays, rest = _layout.split(opt_state, _layout.is_state)
    return [jnp.copy(x) for x in arrays], rest.describe("opt_state")


def _take_opt_state(own: Any, weights: Weights, donor: str) -> Any:
    """The donor's state of the optimizer in a newcomer's tree, if it has sent a finite one."""
    if weights.opt_state is None or any(np.isnan(x).any() for x in weights.opt_state[0]):
        say(f"{donor} passed no `opt_state` to `mix` in time; the optimizer starts afresh.")
        return own
    arrays, description = weights.opt_state
    _, rest = _layout.split(own, _layout.is_state)
    if found := _layout.differences(rest.describe("opt_state"), description, f"at {donor}"):
        raise ValueError(f"peers must have the same optimizer to share its state, but {found}.")
    return rest.fill(arrays)
