"""When Ray Train restarts the workers of `run_elastic`, and which restarts count as failures.

Ray Train ends the workers as soon as a host joins, and it takes every exit with an error for a
failure. Here the workers first get a preemption notice, on which `Checkpointer` saves and exits.
That exit costs no failure, and the restart after it uses all hosts that there are.
"""

import math
import time
from typing import Any

from ray.experimental import internal_kv
from ray.train.v2._internal.execution.failure_handling import DefaultFailurePolicy, FailureDecision
from ray.train.v2._internal.execution.scaling_policy import (
    ElasticScalingPolicy,
    NoopDecision,
    ResizeDecision,
    ScalingDecision,
)
from ray.train.v2.api.config import ScalingConfig
from ray.train.v2.api.exceptions import WorkerGroupError

# How long a new host waits for the workers to finish a step and save. It is the default interval of
# `Checkpointer`, so that a write which fits between two checkpoints is not cut off.
_SAVE_SECONDS = 600.0


class StoppedCleanlyError(RuntimeError):
    """The workers have saved after a preemption notice. Ray Train restarts only after an error."""


class SaveBeforeResize(ElasticScalingPolicy):
    """Asks running workers to save and stop, by setting `key` in the head's key-value store."""

    def __init__(self, scaling_config: ScalingConfig, key: str):
        super().__init__(scaling_config)
        self._key, self._deadline = key, math.inf

    def make_decision_for_running_worker_group(self, *args: Any, **kwargs: Any) -> ScalingDecision:
        """Postpones a resize until the workers have stopped, or their time is up."""
        decision = super().make_decision_for_running_worker_group(*args, **kwargs)
        if not isinstance(decision, ResizeDecision):
            return decision
        if time.monotonic() > self._deadline:
            self._withdraw_request()
            return decision
        if self._deadline == math.inf:
            internal_kv._internal_kv_put(self._key, "save")
            self._deadline = time.monotonic() + _SAVE_SECONDS
        return NoopDecision()

    def make_decision_for_non_running_worker_group(self) -> ScalingDecision:
        """Chooses the number of workers to start, which must not see an earlier request."""
        self._withdraw_request()
        return super().make_decision_for_non_running_worker_group()

    def _withdraw_request(self) -> None:
        internal_kv._internal_kv_del(self._key)
        self._deadline = math.inf


class SparePreemptions(DefaultFailurePolicy):
    """Does not count a clean stop toward `max_failures`."""

    def make_decision(self, training_failed_error: Any) -> FailureDecision:
        """Restarts after a clean stop, even if the preempted host has gone meanwhile."""
        if isinstance(training_failed_error, WorkerGroupError):
            errors = training_failed_error.worker_failures.values()
            if any(isinstance(error, StoppedCleanlyError) for error in errors):
                return FailureDecision.RETRY
        return super().make_decision(training_failed_error)
