"""Global-batch mode: partitions a traced step across the nodes without all-reducing gradients.

The step is traced once, on the global batch, so its constants, counts and random numbers match the
original step. Each node then evaluates the jaxpr on its shard of the batch. A sum over the batch
remains a per-node partial sum until an operation needs the global sum. No operation all-reduces the
gradients, so the optimizer receives each node's local gradient.

A primitive without a partitioning rule receives full, gathered arrays. Gathering may add
communication, but does not change any result.

    distributions   the four ways in which an array can be distributed across the nodes
    operations      the output distribution for each kind of operation and pair of inputs
    dimensions      the dimensions along which each primitive can be partitioned
    positions       recognizes `arange(len(batch))` in gather and scatter indices
    plans           the data structures that planning passes to evaluation
    planning        assigns a distribution to every array in a jaxpr
    control_flow    plans function calls, conditionals and loops
    guesses         guesses the batch dimension of a result computed from gathered arrays
    timing          decides when to all-reduce a partial sum if nodes have different parameters
    local_sums      selects the sums that stay per-node: gradients and batch statistics
    conversions     changes an array's distribution; all communication outside the optimizer
    shardings       applies the user's sharding constraints within a node
    evaluation      executes a plan on one node
    messages        lists the arrays that a plan sends between nodes
    update_call     the JAX primitive that represents the optimizer update
"""
