"""Replaces equations of a traced model by ones that are faster on CPUs.

The modules, of which `fusion` also uses `inlining` and `labels`:

    inlining            a jaxpr as one list of equations, in which patterns show
    attention_patterns  recognizes attention, whose axes `labels` follows
    attention           plans and calls the native kernel for it
    gelu                a faster form of the exact GELU
    recurrence          small LSTM layers in their native kernel

`gelu` matches its equations by hand. Write a new pattern as a function, as `fusion.idioms` does.
"""
