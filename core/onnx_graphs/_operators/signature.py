"""How the function of an operator says what it takes, so that a graph is checked before it runs.

    def pad(xp, x, pads: Static, value=None, *, mode: Literal["constant", "edge"] = "constant")

`xp` is NumPy if all of a node's arrays are known while JAX traces, as shapes are, and else
``jax.numpy``. The inputs follow in their order, and the attributes come by name. What old opsets
have as an attribute and new ones as an input is therefore one parameter. An input that is `Static`
decides a shape, and always comes as an array of NumPy. A `Literal` lists the values that are
supported, and an attribute without a parameter is not supported. A function may also ask for the
graph's `opset` and the node's `num_results`. It returns a tuple if it has several outputs.
"""

import functools
import inspect
import typing
from collections.abc import Callable
from typing import Annotated, Any, Literal

from ..graph import Node

Array = Any  # of NumPy or of JAX
Static = Annotated[Any, "known while JAX traces"]
Dtype = Literal[1, 2, 3, 4, 5, 6, 7, 9, 10, 11, 12, 13, 16]  # the keys of `DTYPES`
Operator = Callable[..., Any]

_signature = functools.cache(inspect.signature)


def static_positions(operator: Operator) -> list[int]:
    """Returns the positions of the inputs that are `Static`."""
    _, *parameters = _signature(operator).parameters.values()
    return [i for i, parameter in enumerate(parameters) if parameter.annotation is Static]


def keywords(operator: Operator, node: Node, opset: int) -> dict[str, Any]:
    """Returns the attributes of a node, and what else its function asks for."""
    context = {"opset": opset, "num_results": len(node.outputs)}
    wanted = {name: x for name, x in context.items() if name in _signature(operator).parameters}
    return {**node.attributes, **wanted}


def find_unsupported(operator: Operator, node: Node, opset: int) -> str | None:
    """Names what a node has that its function does not take, if anything."""
    signature = _signature(operator)
    for name, value in node.attributes.items():
        if name not in signature.parameters:
            return f"with {name}"
        if not _is_listed(value, signature.parameters[name].annotation):
            return f"with {name}={value}"
    try:
        signature.bind(None, *node.inputs, **keywords(operator, node, opset))
    except TypeError:
        return f"with {len(node.inputs)} inputs and these attributes"
    is_tuple = typing.get_origin(signature.return_annotation) is tuple
    results = typing.get_args(signature.return_annotation) if is_tuple else (Array,)
    if not node.outputs or (... not in results and len(node.outputs) > len(results)):
        return f"with {len(node.outputs)} outputs"
    return None


def _is_listed(value: Any, annotation: Any) -> bool:
    """Tells whether a `Literal`, or a tuple of them, allows a value; other types allow all."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is tuple and isinstance(value, tuple):
        return all(_is_listed(element, arguments[0]) for element in value)
    return origin is not Literal or value in arguments


def as_ints(values: Any) -> tuple[int, ...]:
    """Returns a `Static` input or an attribute as Python's integers."""
    return tuple(int(x) for x in (values if isinstance(values, tuple) else values.reshape(-1)))
