"""Tests `gossamer.join` for hangs, crashes and leaks under kills, partitions and packet loss.

    pip install '.[ray]'
    sudo "$(command -v python)" benchmarks/learners/peer_endurance.py books.txt --minutes 60

Eight peers train the perceptron of `unequal_machines`, on its links, which now lose a tenth of all
packets. Each minute all processes of one of five machines are killed, and its script is started
again. Every few minutes three random machines are cut off from the others and from the head. The
last minutes are quiet, so that all can meet again.
"""

import argparse
import contextlib
import itertools
import random
import tempfile
import time
from pathlib import Path

import numpy as np

from gossamer.benchmarks._churn import fleet
from gossamer.benchmarks._churn.race import KILL_SECONDS, LINK, NUMBER
from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._links import network, task
from gossamer.benchmarks._links.job import Job, Run

VICTIMS = range(3, NUMBER)  # The other machines live throughout; the first has the head too.
PARTITION_SECONDS = 10, 25, 45, 90  # Ray gives up a machine after about 30.
QUIET_SECONDS = 120.0
NUM_LOSSES = 100  # the last of each peer, which are averaged


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Peers under kills, partitions and lost packets.")
    parser.add_argument("text", type=Path, help="a plain text of at least 100,000 letters")
    parser.add_argument("--minutes", type=int, default=60, help="of kills and partitions")
    parser.add_argument("--every", type=int, default=4, help="minutes between two partitions")
    parser.add_argument("--loss", type=float, default=0.1, help="share of the packets")
    parser.add_argument("--pause", type=float, default=0.5, help="seconds of a gradient")
    return parser.parse_args()


def megabytes(processes: list[int]) -> float:
    """Their resident memory, without the files that they have mapped."""
    total = 0
    for process in processes:
        with contextlib.suppress(OSError, IndexError):
            total += int(
                Path(f"/proc/{process}/status").read_text().split("RssAnon:")[1].split()[0]
            )
    return total / 1000


def disturb(machines: fleet.Fleet, options: argparse.Namespace) -> int:
    """Kills and partitions, with a line for each minute; returns the number of other deaths."""
    dice, num_deaths = random.Random(0), 0
    victims, durations = itertools.cycle(VICTIMS), itertools.cycle(PARTITION_SECONDS)
    begin = time.time()
    for minute in range(1, options.minutes + 1):
        time.sleep(max(begin + minute * KILL_SECONDS - time.time(), 0))
        for index in machines.find_failed():
            if machines.read_lives(index)[-1]:
                num_deaths += 1
            print(f"machine {index} has ended: {machines.last_words(index).splitlines()[-1]}")
            machines.kill(index)
        programs = [megabytes([machines.processes[i].pid]) for i in range(VICTIMS[0])]
        hosts = [megabytes(network.list_processes(host)) for host in machines.hosts[: VICTIMS[0]]]
        sizes = ", ".join(f"{x:.0f} of {y:.0f}" for x, y in zip(programs, hosts, strict=True))
        print(f"minute {minute}: peers {count_peers(machines)}; MB {sizes}", flush=True)
        machines.kill(next(victims))
        if minute % options.every == 0:
            time.sleep(KILL_SECONDS / 2)
            with network.partition(machines.hosts, dice.sample(range(1, NUMBER), 3)):
                time.sleep(next(durations))
    return num_deaths


def count_peers(machines: fleet.Fleet) -> list[int]:
    """The number of peers that each machine knows of; 0 before its first gradient."""
    lives = [machines.read_lives(index)[-1] for index in range(NUMBER)]
    return [entries[-1]["num_peers"] if entries else 0 for entries in lives]


def report(machines: fleet.Fleet, pause: float, num_deaths: int) -> None:
    now, gaps, returns = time.time(), [], []
    for index, launches in enumerate(machines.launches):
        for life, entries in enumerate(machines.read_lives(index)):
            times = [entry["time"] for entry in entries]
            if life and times:
                returns.append(times[0] - launches[life])
            gaps += list(np.diff([*times, now] if life == len(launches) - 1 else times))
    print(f"{len(gaps):,} updates; peers that died after their first: {num_deaths}")
    print(f"longest step {max(gaps):.1f} s; time in gradients {pause / np.mean(gaps):.0%}")
    print(f"{len(returns)} returns, in {np.median(returns):.0f} s (median) to {max(returns):.0f} s")
    print(f"peers that each machine knows at the end: {count_peers(machines)}")
    recent = [machines.read_lives(index)[-1][-NUM_LOSSES:] for index in range(NUMBER)]
    losses = [np.mean([entry["loss"] for entry in entries]) for entries in recent if entries]
    lives = [life[-1] for index in range(NUMBER) for life in machines.read_lives(index) if life]
    totals = {x: sum(life[x] for life in lives) for x in ("completed", "refused", "restarts")}
    print(f"exchanges, as each of their two peers counts them: {totals}")
    print(f"their training losses: {min(losses):.2f} to {max(losses):.2f}")


def main() -> None:
    options = parse_options()
    if options.minutes < 1 or options.every < 1 or not 0 <= options.loss < 1:
        raise ValueError("`--minutes` and `--every` must be at least 1, and `--loss` in [0, 1).")
    # More steps than there is time for.
    steps = round(2 * (60 * options.minutes + QUIET_SECONDS) / options.pause)
    with tempfile.TemporaryDirectory() as rows:
        task.prepare(options.text, Path(rows))
        job = Job(
            task.describe(options.text), Run("peers", NUMBER, steps, 4e-3), rows, "", (0,), ""
        )
        with fleet.launch(job, [options.pause] * NUMBER, LINK, options.loss) as machines:
            num_deaths = disturb(machines, options)
            time.sleep(QUIET_SECONDS)
            report(machines, options.pause, num_deaths)


if __name__ == "__main__":
    plain_errors.run(main)
