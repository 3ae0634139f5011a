"""Replaces equations of a traced model by ones that are faster on CPUs.

The modules, of which `fusion` also uses `inlining` and `labels`:

    inlining            a jaxpr as one list of equations, in which patterns show
    attention_patterns  recognizes attention, whose axes `labels` follows
    attention           calls the native kernel for it
    planner             finds the jaxprs that may have attention, and searches each once
    gelu                a faster form of the exact GELU

Packages above the tracer register their own rewrites in `jax_tools.call_rewrites`, as `onnx_graphs`
does for its LSTM layers.

`gelu` matches its equations by hand. Write a new pattern as a function, as `fusion.idioms` does.
"""
