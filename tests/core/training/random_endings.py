"""Launches a training again and again, and ends each launch in another random way.

    python random_endings.py FOLDER LAUNCHES [SEED]

The launches take turns among loops that call `step`, `save` or both, each with `keep=1`. Each must
resume with the right weights, at most one interval before the last step that was finished. They
are forked from this process, which has imported everything and computes nothing.
"""

import collections
import itertools
import multiprocessing
import os
import random
import signal
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import jax.numpy as jnp
import numpy as np
import orbax.checkpoint  # noqa: F401  once for all launches

from gossamer.core.training import Checkpointer, save_schedule

INTERVAL, MOST_STEPS = 3, 7  # steps between two checkpoints, and in a launch
LOOPS = "step", "save", "both"
ERRORS = ValueError, RuntimeError, AssertionError, FloatingPointError, OSError, KeyboardInterrupt
STATUSES = 0, 1, 75, 99
# Python's audit events before a change of the disk; those of TensorStore are met by chance.
CHANGES = "os.rename", "os.remove", "os.rmdir", "os.mkdir", "shutil.rmtree"
DEADLINE_SECONDS = 300


class Ending(NamedTuple):
    kind: str  # "kill", "signal", "exception" or "status"
    num_steps: int  # after which an exception or an exit comes, or the loop ends by itself
    change: int  # the number of the change of the disk at which a kill or a signal comes
    delay: float  # seconds from that change to a kill; without one, it hits the narrow windows
    value: object  # the signal, the type of the exception, or the exit status


def draw_ending(generator):
    kind = generator.choice(["kill", "kill", "kill", "signal", "exception", "status"])
    values = {"kill": [signal.SIGKILL], "signal": [signal.SIGTERM, signal.SIGINT]}
    value = generator.choice((values | {"exception": ERRORS, "status": STATUSES})[kind])
    if kind in values:
        delay = generator.choice([0, 0, generator.uniform(0, 0.05)]) if kind == "kill" else 0
        return Ending(kind, 10**6, generator.randrange(120), delay, value)
    return Ending(kind, generator.choice([0, 1, *range(MOST_STEPS)]), -1, 0, value)


def arm(ending):
    changes = itertools.count()

    def on_event(event, _):
        if event not in CHANGES or next(changes) != ending.change:
            return
        if ending.delay:
            threading.Timer(ending.delay, os.kill, (os.getpid(), ending.value)).start()
        else:
            os.kill(os.getpid(), ending.value)

    sys.addaudithook(on_event)


def train(folder, loop, ending, resumed, finished):
    """One launch; it reports its first step and its last finished one in shared memory."""
    sys.stderr = open(f"{folder}.log", "w", buffering=1)  # noqa: SIM115
    # Each step takes a second of the schedule's clock, so that the interval is a number of steps.
    save_schedule.time = mock.Mock(monotonic=lambda: finished.value)
    with Checkpointer(folder, every_seconds=INTERVAL - 1, keep=1) as checkpointer:
        step, state = checkpointer.restore({"weights": jnp.zeros(64)})
        np.testing.assert_array_equal(state["weights"], np.full(64, step * (step + 1) / 2))
        resumed.value = finished.value = step
        arm(ending)
        if loop != "step":
            checkpointer.save(step, state)  # again, as the manual's rollback loop does
        for step in range(resumed.value + 1, resumed.value + ending.num_steps + 1):
            state = {"weights": state["weights"] + step}
            finished.value = step
            if loop != "save":
                checkpointer.step(step, state)
            while checkpointer._store.is_saving():  # A write takes less time than a step.
                time.sleep(0.002)
            if loop != "step" and step % INTERVAL == 0:
                checkpointer.save(step, state)
        raise SystemExit(ending.value) if ending.kind == "status" else ending.value()


def launch(folder, loop, ending):
    """Returns the first step of a launch, and its last finished one."""
    context = multiprocessing.get_context("fork")
    resumed, finished = context.RawValue("q", -1), context.RawValue("q", 0)
    process = context.Process(target=train, args=(folder, loop, ending, resumed, finished))
    process.start()
    process.join(DEADLINE_SECONDS)
    status = process.exitcode
    process.kill()
    if ending.kind in ("kill", "signal"):
        expected = -ending.value if ending.kind == "kill" else 128 + ending.value
    else:
        expected = ending.value if ending.kind == "status" else 1
    log = Path(f"{folder}.log").read_text()
    assert (status, resumed.value >= 0) == (expected, True), (loop, ending, status, log)
    assert "damaged" not in log, log
    return resumed.value, finished.value


def main(root, num_launches, seed="0"):
    generator, losses = random.Random(int(seed)), collections.defaultdict(list)
    for index, loop in enumerate(LOOPS):
        folder = Path(root, loop)
        endings = [draw_ending(generator) for _ in range(index, int(num_launches), len(LOOPS))]
        last_look = Ending("status", 0, -1, 0, 0)
        steps = [launch(folder, loop, ending) for ending in (*endings, last_look)]
        for ending, ((_, finished), (resumed, _)) in zip(
            endings, itertools.pairwise(steps), strict=True
        ):
            is_saved = ending.kind == "signal" or (ending.kind != "kill" and loop != "save")
            assert 0 <= finished - resumed <= (0 if is_saved else INTERVAL), (loop, ending, steps)
            losses[loop, ending.kind].append(finished - resumed)
        assert not list(folder.glob("*-skipped-*"))
    for (loop, kind), lost in sorted(losses.items()):
        print(f"{loop}, {kind}: {len(lost)} launches lost at most {max(lost)} steps each")


if __name__ == "__main__":
    main(*sys.argv[1:])
