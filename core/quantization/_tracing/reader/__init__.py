"""The reader, a jaxpr interpreter that tracks each weight from its parameter to its uses.

A weight travels as a `WeightView` instead of an array, so that it is still recognized after
transposes, reshapes and slices. A quantized weight has no float values: its matmuls use its codes.
A float weight is only observed.

    interpreter   `Reader`, which chooses the rule for each equation
    control_flow  the rules for loops, branches, checkpoints and `shard_map`
    custom_calls  the rule for calls with a `custom_jvp` or `custom_vjp`
    operations    the rules that follow a weight through a single operation
    matmuls       the rule for matmuls and convolutions, where a weight's path ends
    restating     restates such an equation as a `Product`
    tracker       `Tracker`, the state that the rules share, which reports each use to an observer
    weight_table  `WeightTable`, the immutable facts about the weights

Each module imports only those below it. A rule that must interpret a nested jaxpr is passed a
function for that.
"""
