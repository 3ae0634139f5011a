"""Lets each node run the step on its own examples, as a loop over the nodes would.

The step is traced for a node's part of the batch, and each node evaluates that jaxpr as it stands.
No operation needs a rule for that. The trace for the whole batch serves only for comparison: what
is larger in it follows the examples.

    alignment    pairs the equations of the two traces
    planning     tells which arrays differ between the nodes, and how a node evaluates each equation
    draws        gives the nodes different random numbers for their examples
    inner_maps   runs the program's own ``jax.shard_map`` inside a node
    growth       tells sums from means, by how each array grows with the batch
    results      computes the step's metrics for the whole batch, from the nodes' sums
"""
