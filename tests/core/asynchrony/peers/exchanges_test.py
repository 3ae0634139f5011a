"""Offers of two peers that overlap in time, in orders that the tests set."""

import concurrent.futures
import queue
import types

import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.asynchrony.peers import exchanges
from gossamer.core.asynchrony.peers.member import Member
from gossamer.core.asynchrony.peers.version_vector import Counter

from .network import PATIENCE, until


class Side:
    """A peer whose messages the test carries."""

    def __init__(self, name, value, donor=None):
        self.name, self.outbox, self.arrays = name, queue.SimpleQueue(), [jnp.full(3, value)]
        calls = types.SimpleNamespace(name=name, send=self.send, receive=lambda x: x.result())
        self.member = Member(calls, Counter(name, 0), self.arrays, donor, digest="", bits=4)
        self.exchanges = exchanges.Exchanges(calls, self.member)

    def send(self, _, request):
        self.awaited = concurrent.futures.Future()
        self.outbox.put(request)
        return self.awaited

    def offer_to(self, other):
        until(lambda: not self.outbox.empty(), lambda: self.exchanges.offer_if_due([other.name]))
        return self.outbox.get(timeout=PATIENCE)

    def reply_to(self, other, request):
        return self.exchanges.reply(other.name, request)

    def settle(self, reply):
        self.awaited.set_result(reply)
        until(lambda: not self.exchanges._open)

    def update(self, step=0.0):
        self.arrays = self.member.update([self.arrays[0] + step], None)
        return self.arrays[0]


def offer_is_overtaken(one, other):
    late_offer = other.offer_to(one)
    one.settle(other.reply_to(one, one.offer_to(other)))
    other.settle(one.reply_to(other, late_offer))


def answer_is_overtaken(one, other):
    late_answer = one.reply_to(other, other.offer_to(one))
    one.settle(other.reply_to(one, one.offer_to(other)))
    other.settle(late_answer)


@pytest.mark.parametrize("names", ["ab", "ba"])
@pytest.mark.parametrize("overlap", [offer_is_overtaken, answer_is_overtaken])
def test_exchanges_that_overlap_give_the_mean_and_later_ones_count(overlap, names):
    one = Side(names[0], -1.0)
    other = Side(names[1], 1.0, one.member.weights().standing)
    overlap(one, other)
    np.testing.assert_array_equal([one.update(), other.update()], 0)

    for sender, receiver, mean in (one, other, 1), (other, one, 2):
        sender.update(step=2.0)
        sender.settle(receiver.reply_to(sender, sender.offer_to(receiver)))
        np.testing.assert_array_equal([one.update(), other.update()], mean)
