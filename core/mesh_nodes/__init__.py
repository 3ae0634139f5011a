"""Multi-node training with gradient compression or gossip, using ``jax.jit`` and shardings.

One axis of the device mesh, the inter-node axis, crosses the low-bandwidth links. The devices at
each index of that axis form a node, which acts as one data-parallel replica. Wrap both the
optimizer and the training step:

    optimizer = across_nodes(sparse_adamw(1e-3), mesh)
    step = jax.jit(per_node(step, mesh, batch="batch"))

The implementation consists of the following modules, in five groups.

Training step:

    step                `per_node`, the wrapper for the training step
    modes               runs the step in global-batch mode or local-batch mode
    partitioning        global-batch mode: partitions the step's jaxpr across the nodes
    local_batch         local-batch mode: each node runs the step on its shard of the batch
    tracing             traces the step into a jaxpr
    arguments           calls the step with substituted arrays, and tracks NNX mutations
    batches             finds the batch among the arguments, and shards it
    division            runs the traced step on all nodes, and combines their outputs
    exchange            runs the optimizer update and its inter-node collectives
    weight_trees        finds the model parameters among the step's inputs and outputs
    weight_uses         tells `diloco` how the model uses each parameter
    followers           updates moving averages of the parameters without communication
    meshes              `make_mesh`, and detection of the inter-node axis
    mapping             maps functions over the inter-node axis

Optimizer analysis:

    optimizer           `across_nodes`, the wrapper for the optimizer
    survey              infers how and how often an optimizer communicates
    ownership           finds the parameters and state arrays that differ between nodes
    masks               finds frozen parameters and unused optimizer state
    sharing             decides which arrays are replicated, stored per node, or omitted
    dependence          propagates labels through a jaxpr, for one iteration of each loop
    influence           finds the inputs that can affect each output, over all iterations
    partial_evaluation  evaluates a jaxpr when only some of its inputs are known

Optimizer state:

    state               the state's layout and shardings
    own_weights         stores per-node parameters as offsets from the global parameters
    anchors             avoids storing a second copy of the global parameters
    own_sums            per-node gradient accumulators that a trainer keeps between steps
    stray_arrays        replicates counters on the mesh, to avoid a second compilation
    step_shardings      tells the update how the step's weights are sharded
    node_means          averages an array over the nodes, sending each element once
    mean_weights        `mean_model`, the average of the nodes' parameters
    reassignment        lets training continue from the result of `mean_model`

Checkpoints:

    resumption          `from_checkpoint`, which restores a run on any number of nodes
    dense_start         `from_dense`, which imports the state of a plain optax optimizer
    loop_checkpoints    saves and restores the checkpoints of `Checkpointer`
    state_parts         splits a training state into device arrays and host values
    stored_arrays       reads selected arrays from an Orbax checkpoint
    shared_state        small `diloco` checkpoints without per-node state
    replica_axes        detects that replicas resume on a mesh of a different shape

Diagnostics:

    report              `measure_traffic`, which counts the bytes sent between nodes
    findings            reports changed results and uncompressed transfers
    dense_dtypes        finds the gradient dtypes of the dense baseline
    gathering           warns if `out_shardings` gather per-node state
    agreement           warns if processes pass different batches or initial parameters
    skips               `count_skipped`, and warnings about non-finite gradients
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
