"""A machine as a replica group of torchft, whose local SGD goes on without a machine that fails.

Its lighthouse and its managers talk to each other alone; telemetry needs TORCHFT_USE_OTEL.
"""

import datetime
import itertools
import math
import socket
import sys
from typing import Any

from .._harness import peers
from .._links import network, task
from .machine import FIRST, GROUP_PORT, HEAD_PORT, Machine

# The defaults are a minute, for clusters of GPUs. These are a few times what a round takes here.
_TIMEOUT = datetime.timedelta(seconds=5)
_JOIN_MILLISECONDS, _HEARTBEAT_MILLISECONDS, _TICK_MILLISECONDS = 10_000, 1000, 10

MEETING_POINT = [
    sys.executable,
    "-c",
    "import signal, torchft.coordination as c; server = c.LighthouseServer("
    f"'{FIRST}:{HEAD_PORT}', 1, {_JOIN_MILLISECONDS}, {_TICK_MILLISECONDS}, "
    f"{_HEARTBEAT_MILLISECONDS}); signal.pause()",
]


def train(machine: Machine) -> None:
    """Trains until the rounds of all machines together have the updates of the run."""
    job, run = machine.job, machine.job.run
    # torchft tells others the name of its host, which all namespaces share.
    socket.gethostname = lambda: network.address(machine.rank)
    torch, torchft = peers.require("torch"), peers.require("torchft")
    rows = task.read(job.rows, "train")
    rates = task.learning_rates(job.task, run.steps, run.learning_rate)
    first = task.draw_weights(job.task, rows, seed=0)

    # torchft reduces each parameter by itself; a single flat one saves it six all-reduces a round.
    flat = torch.nn.Parameter(torch.cat([torch.tensor(x).ravel() for x in first.values()]))
    model = torch.nn.ParameterList([flat])
    optimizer = torch.optim.AdamW(
        model, betas=task.BETAS, weight_decay=task.WEIGHT_DECAY, fused=True
    )

    def weights() -> dict[str, Any]:
        parts = flat.split([math.prod(x.shape) for x in first.values()])
        return {name: x.view(first[name].shape) for name, x in zip(first, parts, strict=True)}

    def load(state: Any) -> None:
        model.load_state_dict(state[0])
        optimizer.load_state_dict(state[1])

    store = torch.distributed.TCPStore(
        socket.gethostname(), GROUP_PORT, is_master=True, wait_for_workers=False
    )
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(_TIMEOUT),
        load,
        lambda: (model.state_dict(), optimizer.state_dict()),
        min_replica_size=1,
        use_async_quorum=False,
        timeout=_TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=socket.gethostname(),
        store_port=store.port,
        lighthouse_addr=f"http://{FIRST}:{HEAD_PORT}",
        replica_id=f"machine{machine.rank}",
        init_sync=False,  # All start from the same weights.
    )
    with peers.require("torchft.local_sgd").LocalSGD(manager, model, optimizer, run.period):
        for number in itertools.count():
            common_step = manager.batches_committed() * run.period // run.number
            if common_step >= run.steps:
                break
            machine.compute(workers=manager.num_participants())
            batch = machine.draw_batch(rows, number)
            rate = rates[min(common_step + number % run.period, run.steps - 1)]
            optimizer.param_groups[0]["lr"] = rate
            optimizer.zero_grad()
            logits = task.predict_letters(weights(), torch.tensor(batch["ids"]).long(), torch.relu)
            total = -(logits.log_softmax(-1) * torch.tensor(batch["targets"])).sum()
            (total / len(logits)).backward()
            optimizer.step()
    machine.finish({name: x.detach() for name, x in weights().items()})
