"""Builds MaxText's training step for H100s without a GPU, as it is or with gossamer in it.

MaxText's own script for ahead-of-time compilation builds the step. The changes of docs/trainers.md
are patched in from outside, and its calls to Google Cloud are mocked.
"""

import contextlib
import dataclasses
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import jax
import numpy as np

import gossamer
from gossamer.benchmarks._harness import peers
from gossamer.benchmarks.devices import compile_ahead
from gossamer.core.wire import notes

METHODS = "unchanged", "maxtext_diloco", "diloco", "diloco_w4a8"
NUM_NODES = 2
SYNC_EVERY = 14  # the default of `gossamer.diloco`

_SETTINGS = (
    "run_name=benchmark",
    "dataset_type=synthetic",
    "enable_checkpointing=false",
    "log_config=false",
    # 4,096 tokens on each device.
    "per_device_batch_size=2",
    "max_target_length=2048",
    "attention=dot_product",  # the fused kernel for GPUs needs NVIDIA's Transformer Engine
    # The script insists on a topology; `build_step` replaces its devices.
    "compile_topology=a3",
    f"compile_topology_num_slices={NUM_NODES}",
    # These would otherwise look for a cluster, or report to Google Cloud.
    "skip_jax_distributed_system=true",
    "enable_goodput_recording=false",
    "monitor_goodput=false",
)


@dataclasses.dataclass(frozen=True)
class Step:
    """A training step of MaxText."""

    jitted: Any
    arguments: Sequence[Any]
    mesh: jax.sharding.Mesh
    config: Any
    model: Any  # an NNX module of abstract arrays


@contextlib.contextmanager
def build_step(model_name: str, method: str, settings: Sequence[str] = ()) -> Iterator[Step]:
    """Yields the step on two nodes of eight H100s, inside the contexts that tracing it needs.

    Args:
        model_name: MaxText's name of a model.
        method: one of `METHODS`.
        settings: further options of MaxText, as "name=value".
    """
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_enable_compilation_cache", False)
    with _without_cloud():
        with contextlib.redirect_stdout(sys.stderr):  # MaxText announces each stub
            script = peers.require("maxtext.trainers.pre_train.train_compile", "maxtext==0.2.7")
        built = {}

        def make_mesh(config: Any) -> jax.sharding.Mesh:
            slow_axis = "diloco" if config.enable_diloco else "data"
            sizes = {slow_axis: NUM_NODES, "fsdp": compile_ahead.NODE}
            devices = compile_ahead.find_gpus(NUM_NODES * compile_ahead.NODE)
            shape = [sizes.get(axis, 1) for axis in config.mesh_axes]
            return jax.sharding.Mesh(np.reshape(devices, shape), tuple(config.mesh_axes))

        def make_optimizer(config: Any, schedule: Any, model: Any, mesh: Any) -> Any:
            built["model"] = model
            if not method.startswith("diloco"):
                return of_maxtext(config, schedule, model, mesh=mesh)
            return gossamer.across_nodes(gossamer.diloco(schedule, weight_decay=0.1), mesh, "data")

        def make_model(*arguments: Any, **options: Any) -> Any:
            model = from_config(*arguments, **options)
            return gossamer.quantize(model) if method == "diloco_w4a8" else model

        of_maxtext = script.optimizers.get_optimizer
        from_config = script.model_creation_utils.from_config
        base = Path(str(sys.modules["maxtext"].__file__)).parent / "configs" / "base.yml"
        options = [f"model_name={model_name}", *_SETTINGS, *_choose_parallelism(method), *settings]
        with (
            mock.patch.object(script, "get_topology_mesh", make_mesh),
            mock.patch.object(script.optimizers, "get_optimizer", make_optimizer),
            mock.patch.object(script.model_creation_utils, "from_config", make_model),
            mock.patch.object(script, "jit_and_compile", side_effect=_StepIsBuilt) as compiler,
            contextlib.redirect_stdout(sys.stderr),
            contextlib.suppress(_StepIsBuilt),
        ):
            script.main(["", str(base), *options])

        function, arguments, _, mesh, inputs, outputs, _, donated, config, rules = (
            compiler.call_args.args
        )
        if method.startswith("diloco"):
            has_experts = config.num_experts > 1
            function = gossamer.per_node(
                function, mesh, batch="data", local_metrics=True, local_batch=has_experts
            )
        jitted = jax.jit(
            function, in_shardings=inputs, out_shardings=outputs, donate_argnums=donated
        )
        # MaxText's DiLoCo finds its mesh through the older of JAX's two contexts.
        older_context = mesh if config.enable_diloco else contextlib.nullcontext()
        # Its synchronization is a branch, which must count for one step of a round.
        utilities = script.diloco.diloco_utils
        synchronize = notes.once_in(SYNC_EVERY)(utilities.synchronize_full_state)
        marked = mock.patch.object(utilities, "synchronize_full_state", synchronize)
        with jax.set_mesh(mesh), older_context, rules, marked:
            yield Step(jitted, arguments, mesh, config, built["model"])


class _StepIsBuilt(Exception):
    """Ends MaxText's script where it would compile."""


def _choose_parallelism(method: str) -> list[str]:
    if method != "maxtext_diloco":
        return [f"dcn_data_parallelism={NUM_NODES}"]
    return [
        "enable_diloco=true",
        f"diloco_sync_period={SYNC_EVERY}",
        f"dcn_diloco_parallelism={NUM_NODES}",
        "dcn_data_parallelism=1",
    ]


@contextlib.contextmanager
def _without_cloud() -> Iterator[None]:
    """Selects MaxText's stubs for Google Cloud, and fails any connection that is still tried."""
    refusal = OSError("this benchmark uses no network")
    with (
        mock.patch.dict(os.environ, DECOUPLE_GCLOUD="TRUE", HF_HUB_OFFLINE="1"),
        mock.patch("socket.getaddrinfo", side_effect=refusal),
        mock.patch("socket.socket.connect", side_effect=refusal),
    ):
        yield
