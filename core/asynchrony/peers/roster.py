"""The peers that a head shows. Each leaves a line of status in Ray's key-value store."""

import json
import time
from collections.abc import Iterator
from typing import Any

from ...guards.texts import one_line

_NAMESPACE = b"gossamer-peers"
_LOOK_SECONDS = 1.0
_SILENT_SECONDS = 15.0  # after which a peer counts as gone; it writes every two


def write(store: Any, run: str, peer: str, status: str | None) -> None:
    """Leaves a peer's status in `store`, which is Ray's ``GcsClient``; None takes it away."""
    key = json.dumps([run, peer]).encode()
    if status is None:
        store.internal_kv_del(key, False, _NAMESPACE)
    else:
        # The time only makes each entry differ from the last; the head goes by its own clock.
        store.internal_kv_put(key, json.dumps([status, time.time()]).encode(), True, _NAMESPACE)


def watch(store: Any, seconds: float) -> Iterator[str]:
    """Yields a table of the living peers whenever one comes or goes, and else once in `seconds`."""
    heard: dict[bytes, tuple[bytes, float]] = {}  # the last entry of each peer, and since when
    shown: set[bytes] = set()
    last_table = time.monotonic()
    while True:
        time.sleep(_LOOK_SECONDS)
        now, earlier, heard = time.monotonic(), heard, {}
        for key in store.internal_kv_keys(b"", _NAMESPACE):
            if (entry := store.internal_kv_get(key, _NAMESPACE)) is None:
                continue
            # An entry that has not changed keeps the time when it was first seen.
            since = earlier[key][1] if key in earlier and earlier[key][0] == entry else now
            if now - since > _SILENT_SECONDS:
                store.internal_kv_del(key, False, _NAMESPACE)
            else:
                heard[key] = entry, since
        if heard.keys() != shown or (heard and now - last_table >= seconds):
            shown, last_table = set(heard), now
            yield _tabulate({key: entry for key, (entry, _) in heard.items()})


def _tabulate(entries: dict[bytes, bytes]) -> str:
    lines = [f"{time.strftime('%H:%M:%S')}  peers: {len(entries)}"]
    for key in sorted(entries):
        (run, peer), (status, _) = json.loads(key), json.loads(entries[key])
        lines.append(one_line(f"  {run}  {peer}  {status}"))
    return "\n".join(lines)
