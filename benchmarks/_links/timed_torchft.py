"""One host of a timed training with torchft's DiLoCo, on the Transformer of `transformer.py`.

Its lighthouse and its managers talk to each other alone; telemetry needs TORCHFT_USE_OTEL.
"""

import datetime
import socket
from typing import Any

import numpy as np

from .._harness import peers
from . import network, timed_run
from .timed_run import NUM_HOSTS, Job, Record

_LIGHTHOUSE_PORT, _STORE_PORT = 7178, 7179
_TIMEOUT = datetime.timedelta(minutes=5)
_TICK_MILLISECONDS = 10  # The default, 100, would delay every round.


def loss(torch: Any, weights: dict[str, Any], biases: Any, rows: Any) -> Any:
    """Computes `transformer.loss`, from weights by name and attention's biases."""
    functional = torch.nn.functional
    x = functional.embedding(rows[:, :-1], weights["embedding"])
    num_rows, context, width = x.shape

    def project(x: Any, scale: str, matrix: str) -> Any:
        normalized = functional.rms_norm(x, (width,), eps=1e-6)
        return normalized @ (weights[scale][:, None] * weights[matrix])

    for layer in sorted({name.rpartition("/")[0] for name in weights if "/" in name}):
        projected = project(x, f"{layer}/attention_norm", f"{layer}/query_key_value")
        by_head = projected.view(num_rows, context, 3, len(biases), -1).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*by_head, biases[None])
        x = x + attended.transpose(1, 2).flatten(2) @ weights[f"{layer}/attention_out"]
        hidden = project(x, f"{layer}/perceptron_norm", f"{layer}/up").relu()
        x = x + hidden @ weights[f"{layer}/down"]
    logits = project(x, "norm", "head")
    return functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


def _build_inner_optimizer(torch: Any, weights: dict[str, Any], settings: dict[str, Any]) -> Any:
    """Returns the AdamW of `tunable.py`, without its Nesterov momentum, which PyTorch's lacks."""
    hidden = [x for name, x in weights.items() if x.ndim == 2 and "/" in name]
    others = [x for name, x in weights.items() if x.ndim != 2 or "/" not in name]
    rate, decay, gain = (settings[x] for x in ("learning_rate", "weight_decay", "embedding_gain"))
    groups = [
        {"params": hidden, "lr": rate, "weight_decay": decay},
        {"params": others, "lr": gain * rate, "weight_decay": decay / gain},
    ]
    return torch.optim.AdamW(groups, betas=(0.9, 0.98), eps=1e-9, fused=True)


def train(job: Job, host: int) -> list[Record]:
    """Trains, and records the first step and every `record_every`-th."""
    # torchft tells others the name of its host, which all namespaces share.
    socket.gethostname = lambda: network.address(host)
    torch, torchft = peers.require("torch"), peers.require("torchft")
    address = f"{network.address(0)}:{_LIGHTHOUSE_PORT}"
    servers = []  # They stop when they are collected.
    if host == 0:
        lighthouse = peers.require("torchft.coordination").LighthouseServer
        servers.append(lighthouse(address, NUM_HOSTS, quorum_tick_ms=_TICK_MILLISECONDS))

    (initial, biases), batches = job.read_inputs(host)
    model = torch.nn.ParameterDict({name: torch.tensor(x) for name, x in initial.items()})
    weights, biases, settings = dict(model.items()), torch.tensor(biases), job.settings
    inner = _build_inner_optimizer(torch, weights, settings)
    outer = torch.optim.SGD(
        model.parameters(), settings["outer_rate"], settings["outer_momentum"], nesterov=True
    )
    schedule = torch.optim.lr_scheduler.LambdaLR(
        inner, lambda i: min((i + 1) / (job.steps / 10 + 1), (job.steps - i) / (0.9 * job.steps))
    )
    store = torch.distributed.TCPStore(
        socket.gethostname(), _STORE_PORT, is_master=True, wait_for_workers=False
    )
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(_TIMEOUT),
        model.load_state_dict,
        model.state_dict,
        min_replica_size=NUM_HOSTS,
        use_async_quorum=False,
        timeout=_TIMEOUT,
        quorum_timeout=_TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=socket.gethostname(),
        store_port=store.port,
        lighthouse_addr=f"http://{address}",
        replica_id=f"host{host}",
        init_sync=False,  # All start from the same weights.
    )
    diloco, records = peers.require("torchft.local_sgd").DiLoCo, []
    with diloco(manager, [model], inner, outer, settings["sync_every"], use_bucketization=True):
        for steps_done, rows in enumerate(batches, start=1):
            inner.zero_grad()
            loss(torch, weights, biases, torch.from_numpy(rows).long()).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            inner.step()
            schedule.step()
            if steps_done == 1 or steps_done % settings["record_every"] == 0:
                copies = {name: np.array(x.detach().numpy()) for name, x in weights.items()}
                records.append(timed_run.record(steps_done, copies))
    if manager.current_step() != job.steps // settings["sync_every"]:
        raise RuntimeError(f"torchft committed only {manager.current_step()} rounds.")
    return records


if __name__ == "__main__":
    timed_run.work(train)
