"""The programs on devices that the process of the tests cannot have; `step_test.py` starts it.

python elsewhere.py process ADDRESS INDEX      one of two processes with two devices each
python elsewhere.py h100                       compiled for two nodes of four GPUs
"""

import json
import sys

import jax
import optax
import programs

import gossamer
from gossamer.core import processes


def train_in_processes(address, index):
    jax.config.update("jax_num_cpu_devices", 2)
    processes.join(f"{address},2,{index}")
    mesh = programs.make_mesh(2, 2)
    program = programs.plain(gossamer.low_rank_adamw(1e-2), mesh, spec=("fsdp",))
    traffic = program.traffic()
    losses = [float(x["loss"]) for x in program.train(range(3))[1]]
    print(json.dumps({"losses": losses, "saving": traffic.dense_bytes / traffic.num_bytes}))


def cross_entropy_of_integers(logits, tokens):
    labels = tokens[:, 1:]
    return optax.softmax_cross_entropy_with_integer_labels(logits.astype("float32"), labels)


def compile_for_accelerators():
    from gossamer.benchmarks.devices.compile_ahead import find_gpus

    # As docs/nodes.md advises for GPUs, whose compiler sends one-hot labels to all nodes.
    programs.cross_entropy = cross_entropy_of_integers
    optimizers = {
        "low_rank_adamw": gossamer.low_rank_adamw(1e-2),
        "sparse_adamw": gossamer.sparse_adamw(1e-2, rate=200),
        "local_steps": gossamer.local_steps(optax.adamw(1e-2), 100),
    }
    savings = {}
    for name, optimizer in optimizers.items():
        automatic = programs.make_mesh(2, 4, devices=find_gpus(8))
        explicit = programs.make_mesh(2, 2, 2, kind="Explicit", devices=find_gpus(8))
        linen = programs.linen(optimizer, automatic, is_abstract=True)
        nnx = programs.with_nnx(optimizer, explicit, jit=jax.jit, is_abstract=True)
        for idiom, program in {"linen": linen, "nnx": nnx}.items():
            rows = jax.NamedSharding(program.mesh, jax.P(program.rows))
            batch = jax.ShapeDtypeStruct((programs.BATCH, programs.LENGTH + 1), "i4", sharding=rows)
            arguments = *program.state, batch
            with jax.set_mesh(program.mesh):
                program.step.trace(*arguments).lower(lowering_platforms=("tpu",))
                traffic = gossamer.measure_traffic(program.step, *arguments, mesh=program.mesh)
            savings[f"{name}, {idiom}"] = traffic.dense_bytes / traffic.num_bytes
    print(json.dumps(savings))


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    {"process": train_in_processes, "h100": compile_for_accelerators}[sys.argv[1]](*sys.argv[2:])
