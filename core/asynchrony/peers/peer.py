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
import contextlib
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

from .... import __version__
from ...guards import gpu_memory
from .._ray_cluster import require_ray
from . import calls, layout, transfers
from .arrival import Arrival
from .calls import Calls, Declined, Weights
from .exchanges import Exchanges
from .layout import Description, Rest
from .mean import fetch_mean
from .member import Member
from .status import Status, say
from .transport import RayTransport, Serve, Transport
from .version_vector import Counter

_OPT_STATE_SECONDS = 30.0  # that a newcomer waits for the next `mix` of its donor
_FAREWELL_SECONDS = 2.0
_LINGER_SECONDS = 10.0  # for the last step of a slow peer, which then asks for the mean too


def join(
    name: str, address: str | None = None, *, bits: Literal[4, 32] = 4, progress: int = 0
) -> "Peer":
    """Joins an asynchronous training run, or starts one if no run with this name exists.

    The calling process becomes a peer: a worker that trains independently and averages its
    parameters with other peers in the background.

    Several peers can share a GPU if each calls `join` before creating its first JAX array. They
    then allocate GPU memory on demand, instead of preallocating 75% of it as JAX does by default.

    Args:
        name: the name of the training run, which must be the same on all peers.
        address: the HOST:PORT address of the head node, which ``gossamer head`` starts. Defaults to
            the RAY_ADDRESS environment variable.
        bits: the number of bits sent per parameter: 4 (quantized) or 32 (uncompressed).
        progress: the number of updates already applied to this process's parameters, if they were
            restored from a checkpoint. The run continues from the parameters with the most updates,
            regardless of which peer joins first.

    Returns:
        A `Peer`. Use it as a context manager, so that it leaves the run when the block exits.

    Raises:
        ValueError: if Ray is not installed, or if neither `address` nor RAY_ADDRESS is set.
        ConnectionError: if the head node does not respond, or rejects this process's authentication
            token.

    Example:
        Start ``gossamer head`` on a host named "first", then run this script on every machine::

            step = jax.jit(lambda params: params - 0.01 * (params - 1))  # your training step
            with gossamer.join("my-run", "first:6379") as peer:
                params = jnp.zeros(3)
                while peer.progress < 10_000:
                    params = step(params)
                    params = peer.mix(params)
                params = peer.average()
    """
    if not isinstance(name, str) or not name.isprintable() or not name:
        raise ValueError(
            f'`name` must be a non-empty printable string, such as "my-run", got {name!r}. It '
            "identifies the training run, so use the same name on all peers."
        )
    address = address or os.environ.get("RAY_ADDRESS")
    if not address:
        raise ValueError(
            "`join` needs the address of the cluster's head node, but `address` was not passed and "
            "the RAY_ADDRESS environment variable is not set. To get the address, start "
            "`gossamer head`, which prints it."
        )
    require_ray()
    gpu_memory.share()
    return Peer(functools.partial(RayTransport, address, name), bits=bits, progress=progress)


class Peer:
    """One worker process in an asynchronous training run, as returned by `join`.

    Call its methods from a single thread, outside ``jax.jit``.

    Attributes:
        name: the unique name of this peer, which is never reused.
        seed: a random seed for this peer's data order and dropout. Use it instead of a fixed seed,
            with which all peers, and every restart of the script, would draw the same batches and
            dropout masks.
    """

    def __init__(
        self, open_post: Callable[[str, Serve], Transport], *, bits: int = 4, progress: int = 0
    ):
        if bits not in (4, 32):
            raise ValueError(f"`bits` must be 4 or 32, got {bits}.")
        if progress < 0:
            raise ValueError(f"`progress` must be at least 0, got {progress}.")
        self.name = f"{socket.gethostname()}-{secrets.token_hex(4)}"
        self.seed = secrets.randbits(31)  # which every generator takes
        self._bits = bits
        self._counter = Counter(self.name, int(progress))
        self._arrival = Arrival(int(progress))
        self._description: Description = {}
        self._member: Member | None = None  # once it has started
        self._exchanges: Exchanges
        self._rest: Rest  # of the tree that was last given
        self._shares_opt_state = False
        self._wishes = queue.SimpleQueue[concurrent.futures.Future]()  # for the optimizer's state
        self._sender = transfers.Sender()
        self._leaving: set[str] = set()
        self._farewells = threading.Condition()  # notified of peers that leave
        self._linger_seconds = 0.0
        self._is_closed = False
        self._is_open = threading.Event()  # Messages may come before `Calls` returns.
        open_transport = functools.partial(open_post, self.name)
        self._calls = Calls(self.name, open_transport, self._reply, self._describe_status)
        self._is_open.set()

    @property
    def progress(self) -> int:
        """The number of optimizer updates, by all peers, that this peer's parameters include.

        Use it as the global step for schedules, checkpoints and deciding when to stop. Other peers'
        updates are counted with a delay of a few parameter exchanges. The count can decrease only
        when this peer replaces its parameters with another peer's, because it then adopts that
        peer's count too.
        """
        return self._counter.version.progress

    @property
    def num_peers(self) -> int:
        """The number of live peers, including this one, as of a few seconds ago."""
        return 1 + len(self._others())

    @property
    def status(self) -> Status:
        """This peer's communication statistics; print them for a one-line summary.

        They include the number of parameter exchanges, the bytes sent and received, and the
        distance between this peer's parameters and those of other peers.
        """
        member = self._member
        return Status(
            progress=self.progress,
            updates=self._counter.updates,
            num_peers=self.num_peers,
            bytes_sent=self._calls.bytes_sent,
            bytes_received=self._calls.bytes_received,
            distance=member.distance if member else None,
            **(member.tally if member else {}),
        )

    def start(self, params: Any, opt_state: Any) -> tuple[Any, Any]:
        """Copies the parameters and optimizer state from a running peer, if there is one.

        They are copied only from a peer whose `progress` is at least this peer's. Call `start`
        before the training loop, and also pass the optimizer state to `mix`, so that peers that
        join later can copy it. If you do not call `start`, the first call to `mix` copies only the
        parameters. NNX objects are updated in place.

        Returns:
            The ``(params, opt_state)`` to train from.

        Raises:
            ValueError: if the other peers' pytrees do not match this peer's. The message names the
                arrays that differ.
        """
        self._check_open()
        if self._member is not None:
            raise ValueError(
                "this peer has already started. Call `start` only once, before the first call to "
                "`mix`."
            )
        arrays, self._rest = layout.split_weights(params)
        if not arrays:
            raise ValueError(
                f"`params` must contain floating-point arrays, got a {type(params).__name__} with "
                "none."
            )
        self._description = self._describe(self._rest)
        self._shares_opt_state = opt_state is not None
        # Later requests carry this digest in place of the whole description.
        digest = hashlib.sha256(repr(self._description).encode()).hexdigest()
        num_bytes = sum(getattr(x, "nbytes", 0) for x in jax.tree.leaves((arrays, opt_state)))
        request = calls.Fetch(digest, with_opt_state=opt_state is not None)
        seconds = _OPT_STATE_SECONDS + calls.patience(num_bytes)

        donor = None
        if found := self._arrival.fetch(self._calls, self._description, request, seconds):
            donor = found.standing
            progress = donor.version.progress
            if opt_state is not None and progress:
                opt_state = _take_opt_state(opt_state, found)
            arrays = self._rest.place(found.params)
            params = self._rest.fill(arrays)
            say(
                f"{self.name} joins with the weights of {donor.name}, after {progress:,} updates "
                "in this training run."
            )
        elif self.progress:
            say(
                f"{self.name} resumes the run from the weights it loaded, which were trained for "
                f"{self.progress:,} updates."
            )
        else:
            say(f"{self.name} is the first peer and begins the run from its initial weights.")
        with jax.set_mesh(None):
            arrays = _own_arrays(arrays)
        member = Member(self._calls, self._counter, arrays, donor, digest=digest, bits=self._bits)
        self._exchanges = Exchanges(self._calls, member)
        self._member = member  # last, since `_reply` takes it as the sign that all is ready
        return params, opt_state

    def mix(self, params: Any, opt_state: Any = None) -> Any:
        """Records one optimizer update, and returns `params` mixed with other peers' parameters.

        Peers average their parameters in the background, and `mix` applies the changes that have
        arrived since the previous call. It does not block on the network or the device, except in
        the first call if you did not call `start`. If this peer's parameters have diverged, or are
        too far from those of a peer that has trained longer, `mix` returns another peer's
        parameters instead.

        Args:
            params: the pytree returned by the previous call to `mix` or `start`, after one
                optimizer update. NNX modules are updated in place. All floating-point arrays are
                averaged, including batch normalization statistics. Counters, PRNG keys and
                optimizer state (for example, in a ``TrainState``) stay local to this peer.
            opt_state: the optimizer state to send to new peers that request it in `start`. It is
                never averaged.

        Raises:
            ValueError: if the structure, shapes or dtypes of `params` differ from those in the
                first call, or from those on other peers.
            FloatingPointError: if the parameters in an earlier call contained NaN or infinity. No
                other peer has used those parameters.
        """
        self._check_open()
        if self._member is None:
            params, _ = self.start(params, None)
        assert self._member is not None
        self._exchanges.raise_failure()
        arrays, rest = layout.split_weights(params)
        if rest.types() != self._rest.types():
            found = layout.differences(self._describe(rest), self._description, "at first use")
            raise ValueError(
                "`params` must have the same structure, shapes and dtypes in every call to `mix`, "
                f"but {found}."
            )
        self._rest, self._linger_seconds = rest, 0.0
        self._shares_opt_state = opt_state is not None
        # Newcomers wait for the optimizer's state. It is copied here, before a step can donate it.
        while not self._wishes.empty():
            self._wishes.get().set_result(_copy_opt_state(opt_state))
        with jax.set_mesh(None):  # The user's mesh need not be that of every array.
            arrays = self._member.update(_own_arrays(arrays), rest.place)
        self._exchanges.offer_if_due(self._others())
        self._sender.forget_overdue()
        return rest.fill(arrays)

    def average(self) -> Any:
        """Returns the parameters averaged over all live peers: the model to evaluate and save.

        The call blocks until each peer has sent its parameters once; the other peers keep training
        meanwhile. Peers whose parameters are too far from those of the most-trained peers to be
        mixed with them are excluded. Leaves that are not averaged, such as counters, keep their
        values from the last call to `mix`. NNX modules are returned as new objects.

        Raises:
            FloatingPointError: if this peer's parameters contain NaN or infinity.
        """
        self._check_open()
        if self._member is None:
            raise ValueError(
                "this peer has no parameters to `average` yet; call `mix` or `start` first."
            )
        begin = time.monotonic()
        mean, number = fetch_mean(self._calls, self._member)
        if number < self.num_peers:
            say(
                f"`average` could not include every peer: the mean is that of {number} of "
                f"{self.num_peers} peers. The other peers did not send their weights, or their "
                "weights were rejected."
            )
        self._linger_seconds = _LINGER_SECONDS + time.monotonic() - begin
        return self._rest.fill_copy(self._rest.place(mean))

    def close(self) -> None:
        """Leaves the training run.

        If called directly after `average`, it waits several seconds for the other peers to finish,
        so that at the end of a run every peer can compute the average over all peers.
        """
        if self._is_closed:
            return
        self._is_closed = True
        try:
            self._say_farewell()
            with self._farewells:
                self._farewells.wait_for(lambda: not self._others(), self._linger_seconds)
        finally:
            self._calls.transport.close()

    def __enter__(self) -> "Peer":
        return self

    def __exit__(self, *exception: Any) -> None:
        self.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ValueError(
                "this peer is closed and has left its run. Call its methods only inside the "
                "`with gossamer.join(...)` block."
            )

    def _others(self) -> list[str]:
        return [peer for peer in self._calls.transport.peers if peer not in self._leaving]

    def _describe(self, rest: Rest) -> Description:
        return {"gossamer": __version__, "`bits`": str(self._bits)} | rest.describe("params")

    def _describe_status(self) -> str:
        self._is_open.wait()
        return str(self.status)

    def _say_farewell(self) -> None:
        others, visit = self._calls.transport.peers, None
        if self._member is not None:
            self._exchanges.close()
            if others and isinstance(own := self._member.weights(), Weights):
                visit = calls.Visit(self._member.digest, own.standing)
        list(self._calls.ask_all(others, calls.Farewell(visit), _FAREWELL_SECONDS))

    def _reply(self, sender: str, request: Any) -> Any:
        """Returns the reply to another peer, see `calls`."""
        self._is_open.wait()
        member = self._member
        match request:
            case calls.Greeting():
                wants_to_start, is_first = self._arrival.hear_greeting(sender, request)
                description = self._description if is_first or member else None
                updates = self._counter.updates
                return calls.Presence(wants_to_start, description, self.progress, updates)
            case calls.Farewell():
                return self._hear_farewell(sender, request)
            case _ if member is None:  # all further requests need weights
                return Declined("the other peers have not started training")
            case calls.Receipt():
                return self._exchanges.take_receipt(sender, request)
            case calls.FetchMore():
                return self._sender.go_on(sender, request)
            case _ if request.digest != member.digest:
                return Declined(
                    "the others have other arrays or settings (their model structure, `bits` or "
                    "gossamer version differs from this peer's)"
                )
            case calls.Exchange():
                return self._exchanges.reply(sender, request)
            case calls.Visit():
                return member.visit(request.standing)
            case calls.Fetch():
                opt_state = self._wait_for_opt_state() if request.with_opt_state else None
                if isinstance(own := member.weights(), Declined):
                    return own
                return self._sender.begin(sender, own._replace(opt_state=opt_state))

    def _hear_farewell(self, sender: str, farewell: calls.Farewell) -> None:
        if farewell.visit is not None and not self._is_closed:
            self._reply(sender, farewell.visit)
        with self._farewells:
            self._leaving.add(sender)
            self._farewells.notify_all()

    def _wait_for_opt_state(self) -> tuple[list[Any], Description] | None:
        """Waits for the optimizer's state of the next `mix`; until then a step may donate it."""
        if not (self._shares_opt_state and self.progress):
            return None
        wish = concurrent.futures.Future()
        self._wishes.put(wish)
        with contextlib.suppress(TimeoutError):
            if copy := wish.result(_OPT_STATE_SECONDS):
                return jax.device_get(copy[0]), copy[1]
        return None


def _own_arrays(arrays: list[Any]) -> list[jax.Array]:
    """Copies the arrays of NumPy, since the user may change them in place."""
    return [x if isinstance(x, jax.Array) else jnp.array(x) for x in arrays]


def _copy_opt_state(opt_state: Any) -> tuple[list[Any], Description] | None:
    if opt_state is None:
        return None
    arrays, rest = layout.split_opt_state(opt_state)
    return [jnp.copy(x) for x in arrays], rest.describe("opt_state")


def _take_opt_state(own: Any, weights: Weights) -> Any:
    """Puts the donor's state of the optimizer into a newcomer's tree, if it sent a finite one."""
    donor = weights.standing.name
    if weights.opt_state is None or any(np.isnan(x).any() for x in weights.opt_state[0]):
        say(
            f"this peer copied the weights of {donor} but received no usable optimizer state, so "
            f"the optimizer starts afresh. Either {donor} did not pass `opt_state` to `mix` in "
            "time, or its state contains NaN."
        )
        return own
    arrays, description = weights.opt_state
    _, rest = layout.split_opt_state(own)
    if found := layout.differences(rest.describe("opt_state"), description, f"at {donor}"):
        raise ValueError(
            f"all peers must use the same optimizer to share `opt_state`, but {found}."
        )
    return rest.fill(rest.place(arrays))
