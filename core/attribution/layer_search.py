"""Finds the linear layers of a loss in its jaxpr, whichever library built the network.

A layer is a parameter that is one operand of a matmul or the kernel of a convolution, after at most
reshapes, transposes and casts. Its bias is a parameter that is added to the result, one value per
output feature. `jax.jit` and `jax.checkpoint` are inlined; loops, branches and functions with
custom derivatives are not searched.
"""

import collections
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Var, jaxprs_in_params

from ..jax_tools import jaxprs
from ..jax_tools.trees import named_leaves
from .linear_layers import Layer, Layout, Product, rearrange

# A Kronecker factor of this many features takes 1 GiB. Wider layers are usually vocabularies.
MAX_FEATURES = 2**14
_PRODUCTS = frozenset({"dot_general", "conv_general_dilated"})
_ORDER_PRESERVING = frozenset(
    {"reshape", "squeeze", "broadcast_in_dim", "convert_element_type"}
    | {"copy", "name", "sharding_constraint"}
)


class Search(NamedTuple):
    """The layers of a loss, by the names of their kernels."""

    jaxpr: Any  # of the loss; its arguments are the leaves of the parameters and of an example
    layers: dict[str, Layer]
    products: dict[str, list[Product]]  # one for each call of a layer
    missed: list[str]  # weight matrices that reach a matmul or convolution, but not as a layer


class _View(NamedTuple):
    """A value that is a parameter with its elements rearranged."""

    name: str
    layout: Layout


def find_layers(loss: Callable[[Any, Any], jax.Array], params: Any, example: Any) -> Search:
    """Traces ``loss(params, example)`` and finds its linear layers."""
    jaxpr = _trace_inlined(loss, params, example)
    graph = _Graph(jaxpr, [name for name, _ in named_leaves(params)])

    products, layouts = collections.defaultdict(list), {}
    for equation in jaxpr.eqns:
        if product := graph.read_product(equation):
            kernel = graph.views[equation.invars[product.kernel_position]]
            layout = kernel.layout + product.kernel_layout
            # Calls share their factors only if they agree on which axes are inputs.
            if layouts.setdefault(kernel.name, layout) == layout:
                products[kernel.name].append(product)

    layers, taken = {}, set(products)
    for kernel, calls in products.items():
        biases = {graph.find_bias(call) for call in calls}
        bias = biases.pop() if len(biases) == 1 and biases.isdisjoint(taken) else None
        names = [kernel] if bias is None else [kernel, bias]
        taken.update(names)
        has_other_uses = any(graph.uses[name] > len(calls) for name in names)
        is_grouped = any(call.groups > 1 for call in calls)
        layers[kernel] = Layer(kernel, bias, layouts[kernel], not (has_other_uses or is_grouped))
    return Search(jaxpr, layers, dict(products), sorted(graph.find_multiplied() - taken))


class _Graph:
    """Where the parameters of a jaxpr go."""

    def __init__(self, jaxpr: Any, names: Sequence[str]):
        self._jaxpr = jaxpr
        self._params = dict(zip(names, self._jaxpr.invars, strict=False))  # the example follows
        self._consumers = collections.defaultdict(list)
        self.views = {variable: _View(name, ()) for name, variable in self._params.items()}
        self.uses = collections.Counter()  # of each parameter, other than rearrangements
        for equation in self._jaxpr.eqns:
            for variable in _variables(equation):
                self._consumers[variable].append(equation)
                if variable not in self.views:
                    continue
                name, layout = self.views[variable]
                if step := _read_rearrangement(equation):
                    self.views[equation.outvars[0]] = _View(name, layout + step)
                else:
                    self.uses[name] += 1

    def read_product(self, equation: JaxprEqn) -> Product | None:
        """Describes an equation if it applies a parameter as a linear layer."""
        if equation.primitive.name not in _PRODUCTS:
            return None
        is_parameter = [isinstance(x, Var) and x in self.views for x in equation.invars]
        if sum(is_parameter) != 1:
            return None
        product = Product.of(equation, kernel_position=is_parameter.index(True))
        return product if product and max(product.matrix_shape) <= MAX_FEATURES else None

    def find_bias(self, product: Product) -> str | None:
        """Names the parameter that is added to a product's result before any other use of it."""
        result, layout = product.equation.outvars[0], ()
        while True:
            if len(self._consumers[result]) != 1:
                return None
            (consumer,) = self._consumers[result]
            if not (step := _read_rearrangement(consumer)):
                break
            result, layout = consumer.outvars[0], layout + step

        added = [self.views[x] for x in _variables(consumer) if x in self.views]
        if consumer.primitive.name != "add" or not added:
            return None
        (bias,) = added
        bias_shape = self._params[bias.name].aval.shape
        _, num_features = product.matrix_shape
        if math.prod(bias_shape) != num_features:
            return None
        # Element i must meet feature i. Equal sizes do not prove it: there may be as many tokens.
        elements = rearrange(np.arange(num_features).reshape(bias_shape), bias.layout)
        features = rearrange(product.number_features(), layout)
        return bias.name if np.all(elements == features) else None

    def find_multiplied(self) -> set[str]:
        """Names the weight matrices that reach a matmul or convolution, in whatever form."""
        sources = {x: {name} for name, x in self._params.items() if x.aval.ndim >= 2}
        activations = set(self._jaxpr.invars[len(self._params) :])  # they depend on the example
        multiplied = set()
        for equation in self._jaxpr.eqns:
            operands = _variables(equation)
            names = set().union(*(sources.get(operand, ()) for operand in operands))
            if activations.isdisjoint(operands):
                sources |= dict.fromkeys(equation.outvars, names)
                continue
            activations.update(equation.outvars)
            if _contains_product(equation):
                multiplied |= names
        return multiplied


def _trace_inlined(function: Callable[..., Any], *arguments: Any) -> Any:
    """Traces a function to a jaxpr in which calls are replaced by their equations."""

    def inline(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        is_call = equation.primitive.name in jaxprs.PLAIN_CALLS | jaxprs.CHECKPOINTS
        if is_call or _is_tuned_product(equation):
            return jaxprs.interpret(jaxprs.called_jaxpr(equation), operands, inline)
        platforms = equation.params.get("branches_platforms") or ()
        if None in platforms and _contains_product(equation):
            # The branches of `lax.platform_dependent` are equivalent; the default runs anywhere.
            default = equation.params["branches"][platforms.index(None)]
            return jaxprs.interpret(default, operands[1:], inline)
        return jaxprs.bind(equation, operands)

    nested = jax.make_jaxpr(functools.partial(function))(*arguments)
    trace = jax.make_jaxpr(lambda leaves: jaxprs.interpret(nested, leaves, inline))
    return trace(jax.tree.leaves(arguments))


def _is_tuned_product(equation: JaxprEqn) -> bool:
    """Recognizes a `custom_jvp` around a single product, which gossamer's layers use for speed."""
    if equation.primitive.name != "custom_jvp_call":
        return False
    body = list(jaxprs.walk(jaxprs.called_jaxpr(equation)))
    return len(body) == 1 and body[0].primitive.name in _PRODUCTS


def _read_rearrangement(equation: Any) -> Layout:
    """Returns the layout step of an equation that only moves or casts elements; else nothing."""
    name = equation.primitive.name
    if name != "transpose" and name not in _ORDER_PRESERVING:
        return ()
    before, after = equation.invars[0].aval, equation.outvars[0].aval
    if before.size != after.size:  # a true broadcast
        return ()
    # `lax.reshape` can transpose first.
    axes = equation.params.get("dimensions" if name == "reshape" else "permutation")
    return ((tuple(axes or range(before.ndim)), after.shape),)


def _contains_product(equation: JaxprEqn) -> bool:
    nested = [inner for body in jaxprs_in_params(equation.params) for inner in jaxprs.walk(body)]
    return any(step.primitive.name in _PRODUCTS for step in [equation, *nested])


def _variables(equation: JaxprEqn) -> list[Var]:
    return [operand for operand in equation.invars if isinstance(operand, Var)]
