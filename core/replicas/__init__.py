"""What all distributed transforms share: gossip, gradient compression and `across_nodes`.

The inner axes are the mesh axes within a replica, and to divide an array is to shard it over them.

Communication:

    collectives     sums, gathers and permutations over the replica axis
    reductions      means
    buckets         many arrays as one message
    shards, pieces  one array divided among a replica's devices, or among steps
    in_place        large arrays without a second copy
    branches        the types of means inside conditional wrappers
    node_mark       the key of the state's arrays that differ between nodes

Several replicas on one device:

    device_layout     which replicas each device holds
    local_axes        the `vmap` axes over a device's replicas
    shared_devices    collectives within and between such devices
    separate_devices  the same step on a device for each replica, to count its traffic

What is left out of an exchange:

    frozen          arrays that an optax mask freezes
    non_finite      gradients with NaN or infinity

Local steps:

    outer_loop      the checks and the schedule of outer steps
    first_weights   starts the global parameters at the first step's weights
    lean_steps      the outer loop of `diloco`

Checks of the caller:

    surroundings    the axis and the devices
    chain_order     the transforms that follow in the optax chain
    accumulation    `optax.MultiSteps` around a transform
    idle_axes       a mesh axis over which nothing is exchanged
    unmapped        per-replica arrays that a map declares as replicated
    savings         a configuration that sends as much as dense training
    jit_arguments   the concrete arguments of ``jax.jit``, and their shardings
"""
