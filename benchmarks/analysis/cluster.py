"""An analytic performance model of a training step on a cluster.

A step computes, compresses, and communicates,

    compute         operations / (peak rate * utilization)
    compression     bytes read and written once more / memory bandwidth
    communication   messages * latency + bytes on the wire / link bandwidth

and communication of dense gradients may hide behind a part of the computation.  The bytes are those
of `error_feedback.traffic`: 2 (n - 1) / n of the payload for an all-reduce around a ring.  Error
feedback with a selection reads gradient and residual and writes residual and mean, 16 bytes for
each parameter: where the links are fast against the memory, compression does not pay, and
`break_even` returns the threshold bandwidth.

A model, not a measurement: it leaves out contention, and gives what a kernel at full bandwidth
could reach.  The model of an accelerator, `latency` and `real_time_factor`, is described in
`accelerator`.
"""

from typing import Literal, NamedTuple

from ...core.gradient_compression.error_feedback import all_reduce_bytes
from ...core.gradient_compression.selection import CHUNKWISE, SORTED
from ...core.gradient_compression.sparsification import VALUE_BYTES
from .accelerator import latency as latency
from .accelerator import real_time_factor as real_time_factor

Scheme = Literal["dense", "scalecom", "local_top_k"]
PASSES = 4  # over float32 arrays of the size of the gradient


class Cluster(NamedTuple):
    """Equal learners on equal links."""

    num_learners: int
    peak: float  # operations per second of a learner
    memory_bandwidth: float  # bytes per second of a learner
    link_bandwidth: float  # bytes per second that a learner sends while it receives as many
    latency: float = 0.0  # seconds of a message
    utilization: float = 1.0  # share of the peak that training reaches
    overlap: float = 0.0  # share of the computation that dense communication hides behind


class Workload(NamedTuple):
    """What a learner does in a step."""

    num_parameters: float
    operations: float  # for each sample, forward and backward
    minibatch: float  # samples for each learner
    gradient_bytes: float = 4.0  # of an element of a dense gradient on the wire


class StepTime(NamedTuple):
    """Seconds of one step."""

    compute: float
    compression: float
    communication: float  # what is not hidden

    @property
    def total(self) -> float:
        """All of the step."""
        return self.compute + self.compression + self.communication

    @property
    def communication_share(self) -> float:
        """Communication as a part of the step."""
        return self.communication / self.total


def step_time(
    cluster: Cluster, workload: Workload, scheme: Scheme = "dense", rate: float = 1.0
) -> StepTime:
    """The time of a training step.

    Args:
        cluster: the machines.
        workload: the model and its minibatch.
        scheme: "dense" all-reduce, "scalecom" (two all-reduces, of indices and values), or
            "local_top_k" (each learner's indices and values gathered by all).
        rate: elements for each element sent, above 1 unless dense.

    Example:
        >>> cluster = Cluster(8, peak=100e12, memory_bandwidth=200e9, link_bandwidth=32e9)
        >>> resnet50 = Workload(25.6e6, operations=24.6e9, minibatch=8)
        >>> step_time(cluster, resnet50).communication_share
    """
    _check(cluster, workload, rate)
    compute = workload.operations * workload.minibatch / (cluster.peak * cluster.utilization)
    messages, num_bytes = _sent(cluster.num_learners, workload, scheme, rate)
    communication = messages * cluster.latency + num_bytes / cluster.link_bandwidth
    if scheme == "dense":
        return StepTime(compute, 0.0, max(communication - cluster.overlap * compute, 0.0))
    compression = PASSES * 4 * workload.num_parameters / cluster.memory_bandwidth
    return StepTime(compute, compression, communication)


def speedup(cluster: Cluster, workload: Workload, scheme: Scheme, rate: float) -> float:
    """How many times faster a step is than with dense gradients."""
    dense = step_time(cluster, workload).total
    return dense / step_time(cluster, workload, scheme, rate).total


def break_even(cluster: Cluster, workload: Workload, rate: float) -> float:
    """The link bandwidth, bytes per second, below which ScaleCom's step is the shorter one.

    It is the bytes saved over the seconds added: compression, messages, and what the computation
    would have hidden.  The cluster's own link bandwidth does not matter.
    """
    compressed_step = step_time(cluster._replace(link_bandwidth=1.0), workload, "scalecom", rate)
    (few, dense), (many, compressed) = (
        _sent(cluster.num_learners, workload, scheme, rate) for scheme in ("dense", "scalecom")
    )
    added = (
        compressed_step.compression
        + (many - few) * cluster.latency
        + cluster.overlap * compressed_step.compute
    )
    return max(dense - compressed, 0.0) / added


def _sent(n: int, workload: Workload, scheme: str, rate: float) -> tuple[int, float]:
    """Messages that follow one another, and the bytes that a learner sends in a step."""
    count = workload.num_parameters / rate
    if scheme == "dense":
        return 2 * (n - 1), all_reduce_bytes(workload.gradient_bytes * workload.num_parameters, n)
    if scheme == "scalecom":
        values = VALUE_BYTES + CHUNKWISE.index_bytes(rate)
        return 4 * (n - 1), all_reduce_bytes(count * values, n)
    if scheme == "local_top_k":
        return n - 1, (n - 1) * count * (VALUE_BYTES + SORTED.index_bytes(rate))
    raise ValueError(f'`scheme` must be "dense", "scalecom" or "local_top_k", got {scheme!r}.')


def _check(cluster: Cluster, workload: Workload, rate: float) -> None:
    numbers = cluster._asdict() | workload._asdict() | {"rate": rate}
    for name, least in (("num_learners", 1), ("rate", 1), ("latency", 0)):
        if numbers[name] < least:
            raise ValueError(f"`{name}` must be at least {least}, got {numbers[name]}.")
    if not 0 < cluster.utilization <= 1:
        raise ValueError(f"`utilization` must be above 0 and at most 1, got {cluster.utilization}.")
    if not 0 <= cluster.overlap <= 1:
        raise ValueError(f"`overlap` must be from 0 to 1, got {cluster.overlap}.")
    for name, value in numbers.items():
        if name not in ("latency", "overlap") and not value > 0:
            raise ValueError(f"`{name}` must be positive, got {value}.")
