"""Times an exchange after a pause, with and without TCP's slow start of idle connections.

    sudo "$(command -v python)" benchmarks/learners/idle_link.py

Two network namespaces send each other a message, by default as large as that of `diloco` for two
million weights. The kernel's setting is changed only inside them.
"""

import argparse

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._links import idle_exchange
from gossamer.benchmarks._links.worker import Link


def main() -> None:
    parser = argparse.ArgumentParser(description="An exchange on a TCP connection that was idle.")
    parser.add_argument("--bytes", type=int, default=1_100_000)
    parser.add_argument("--megabits", type=float, default=100)
    parser.add_argument("--round-trip", type=float, default=100, help="in ms")
    parser.add_argument(
        "--tcp", default="cubic", help="congestion control; cubic is Linux's default"
    )
    options = parser.parse_args()
    link = Link(options.megabits, options.round_trip, options.tcp)
    for restarts_slowly in True, False:
        seconds = idle_exchange.time_exchange(options.bytes, link, restarts_slowly)
        print(f"tcp_slow_start_after_idle={restarts_slowly:d}: {seconds:.2f} s", flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
