"""Finds the dtypes in which dense (uncompressed) training would all-reduce a step's gradients.

`measure_traffic` needs these dtypes to compute the traffic of its dense baseline. The compiler
inserts the all-reduce directly after the operation that sums over the batch. In mixed-precision
training, this operation is a bfloat16 matmul, whose result is converted to float32 only after the
all-reduce.
"""

from collections.abc import Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn, jaxprs_in_params

from ..jax_tools import jaxprs
from ..jax_tools.jaxprs import CONVOLUTIONS
from .partitioning.distributions import size_of, type_of
from .partitioning.update_call import UpdateCall, update_p

_SUMS = {"dot_general", "ragged_dot_general", "scatter-add", "reduce_sum", *CONVOLUTIONS}
_IDENTITIES = {"optimization_barrier", "device_put"}  # each result is its operand
Itemsize = int | None  # bytes of an element of the latest sum that an array comes from, if any


def find_platform(mesh: jax.sharding.Mesh) -> str:
    """Returns the platform of a mesh, as ``jax.lax.platform_dependent`` names it."""
    platform = mesh.devices.flat[0].platform
    return "cuda" if platform == "gpu" else platform


def find_itemsizes(jaxpr: Any, platform: str) -> dict[UpdateCall, list[Itemsize]]:
    """Returns for each update of a step the bytes per element of its gradients' sums.

    It returns nothing for CPUs, where mixed precision saves no bytes: XLA widens the sums again.
    """
    found: dict[UpdateCall, list[Itemsize]] = {}
    if platform == "cpu":
        return found

    def follow(jaxpr: Any, inputs: Sequence[Itemsize]) -> list[Itemsize]:
        return jaxprs.interpret(jaxpr, inputs, of_equation, lambda variable, value: None)

    def of_equation(equation: JaxprEqn, operands: list[Itemsize]) -> list[Itemsize]:
        name, options = equation.primitive.name, equation.params
        if equation.primitive is update_p:
            found[options["call"]] = operands[: options["call"].num_gradients]
            return [None] * len(equation.outvars)
        if name in _IDENTITIES:
            return operands
        body = options["jaxpr"] if name == "scan" else jaxprs.called_jaxpr(equation)
        if body is not None:
            return follow(body, operands)
        if name == "while":
            _, constants, carry = jaxprs.split_while(options, operands)
            return follow(options["body_jaxpr"], constants + carry)
        if name == "cond":
            branches = [
                follow(branch, operands[1:]) for branch in _list_branches(options, platform)
            ]
            return [max(filter(None, each), default=None) for each in zip(*branches, strict=True)]
        if _adds_up(equation):
            return [_itemsize_of(result) for result in equation.outvars]
        # A gradient is larger than the factor that clips it.
        pairs = zip(equation.invars, operands, strict=True)
        summed = [(size_of(variable), itemsize) for variable, itemsize in pairs if itemsize]
        return [max(summed)[1] if summed else None] * len(equation.outvars)

    follow(jaxpr, [None] * len(jaxpr.invars))
    return found


def _list_branches(options: dict[str, Any], platform: str) -> Sequence[Any]:
    """Lists the branches of a conditional that a platform may take."""
    if not (platforms := options.get("branches_platforms")):
        return options["branches"]
    pairs = zip(platforms, options["branches"], strict=True)
    # The default branch is the last one, and names no platform.
    taken = [branch for names, branch in pairs if names is None or platform in names]
    return taken[:1] or options["branches"]


def _adds_up(equation: JaxprEqn) -> bool:
    """Tells whether an equation may sum over examples; a kernel or a `shard_map` may."""
    if equation.primitive.name == "reduce_sum":  # which also undoes the `None` of an index
        return size_of(equation.outvars[0]) < size_of(equation.invars[0])
    return equation.primitive.name in _SUMS or any(True for _ in jaxprs_in_params(equation.params))


def _itemsize_of(variable: Any) -> Itemsize:
    dtype = getattr(type_of(variable), "dtype", None)  # a token has none
    return None if dtype is None else dtype.itemsize
