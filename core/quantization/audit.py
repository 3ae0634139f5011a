"""Audit of a traced program: the bits of every matrix product and convolution.

`audit` walks a function's jaxpr and all sub-jaxprs, and lists every product with

    MACs = size of the output * terms of each sum * iterations of the enclosing scans.

It raises if a tensor that the policy quantizes reached its product in float. `tensor.matmul` and
`tensor.take` mark weight name and bit widths in a name scope; unmarked products count as float.

Terms:

    product  a matmul or convolution; a `Product` may also describe an embedding lookup
    mark     the name scope with the weight's path and the bit widths of both operands
"""

import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Literal

import jax
from jax.extend.core import Jaxpr, JaxprEqn, jaxprs_in_params

from ..files import text_table
from ..jax_tools import jaxprs
from ..jax_tools.trees import named_leaves
from .policy import Policy, is_quantized, weight_paths
from .policy import site_of as site_of
from .quantizer import Quantizer
from .tensor import FLOAT, MARK, TAPS

_MARK = re.compile(rf"{MARK}\[(.*?)\|w(\d+)\|x(\d+)\]")
_LOOKUPS = ("gather", "dynamic_slice", "slice")  # by an array, a traced and a known index

Shape = tuple[int, ...]


@dataclass(frozen=True)
class Product:
    """A matrix product of a program, or a lookup in a quantized embedding."""

    name: str
    """Path of the weight; where the product has no mark, its name scopes."""
    kind: Literal["product", "lookup"]
    shapes: tuple[Shape, Shape]
    """The shapes of both operands; for a lookup, of the table and the indices."""
    weight_bits: int
    """32 in float."""
    activation_bits: int
    """32 in float, 0 for the indices of a lookup."""
    count: int
    """Number of executions, counting every branch of a conditional as taken."""
    macs: int
    """Multiply-accumulates of all runs, 0 for a lookup."""
    open_ended: bool
    """Whether it is inside a while loop; counts are then per iteration."""
    quantizer: str = ""
    """The weight's quantizer in the policy; empty if none."""


@dataclass(frozen=True)
class Audit:
    """The result of `audit`."""

    products: tuple[Product, ...]
    """In program order; products that differ only in their counts are merged."""


def audit(
    function: Callable,
    *arguments: Any,
    policy: Policy,
    params: Any,
    allow_unused: Collection[str] = (),
    sites: Callable[[str], str] = site_of,
) -> Audit:
    """Lists a function's products and quantized lookups, and checks that a policy took effect.

    Meant for forward passes: reverse-mode derivatives also multiply cotangents, in float, and these
    products are listed as unmarked. Inside ``shard_map`` counts are those of one device.

    Args:
        function: traced, not run.
        *arguments: its arguments: trees of arrays, shapes and `Quantized` tensors.
        policy: the rules that the function is to obey.
        params: the parameters that the rules refer to: arrays, shapes or codes.
        allow_unused: paths of quantized parameters that the function may leave out.
        sites: maps a weight's path to its activation site.

    Raises:
        ValueError: if a rule matches no parameter; if a quantized parameter is unused as codes, or
            used at another width; or if it multiplies a float activation that the policy quantizes.


    Example:
        >>> from gossamer.core.quantization import fake_quantize, matmul, max_abs
        >>> from gossamer.core.quantization.audit import audit, table
        >>> policy = gossamer.Policy(weights=(("kernel", max_abs(4)),))
        >>> params = {"kernel": jnp.ones((16, 4))}
        >>> apply = lambda params, x: matmul(x, params["kernel"], name="kernel")
        >>> codes = fake_quantize(policy).codes(params, {})
        >>> report = audit(apply, codes, jnp.ones((2, 16)), policy=policy, params=params)
        >>> print(table(report))
    """
    params = jax.tree.map(lambda x: x.codes if is_quantized(x) else x, params, is_leaf=is_quantized)
    quantizers = weight_paths(policy, params)
    # A mark spells a path with dots, since slashes separate name scopes; this maps it back.
    paths = {path.replace("/", "."): path for path, _ in named_leaves(params)}
    program = jax.make_jaxpr(function)(*arguments)
    products = _merge(_products(program, paths))
    _check_weights(products, quantizers, allow_unused)
    _check_activations(products, policy, sites)
    return Audit(
        tuple(
            replace(product, quantizer=_describe(quantizers.get(product.name)))
            for product in products
        )
    )


def float_share(audit: Audit) -> float:
    """The share of multiply-accumulates with an operand in float, 0 to 1."""
    total_macs = sum(product.macs for product in audit.products)
    float_macs = sum(
        product.macs
        for product in audit.products
        if FLOAT in (product.weight_bits, product.activation_bits)
    )
    return float_macs / max(total_macs, 1)


def table(audit: Audit) -> str:
    """The result of `audit` as aligned text: a line for each product, then the totals.

    The columns w and x are the bits of weight and activation; MACs are multiply-accumulates.

    Example:
        >>> from gossamer.core.quantization.audit import Audit, Product, table
        >>> layer = Product("dense/kernel", "product", ((1, 8), (8, 2)), 4, 8, 1, 16, False)
        >>> print(table(Audit((layer,))))
        name          operands         runs  MACs  w  x  quantizer
        dense/kernel  (1, 8) x (8, 2)     1    16  4  8
        total                                  16        0.0% in float
    """
    macs = sum(product.macs for product in audit.products)
    share = f"{100 * float_share(audit):.1f}% in float"
    rows = [("name", "operands", "runs", "MACs", "w", "x", "quantizer")]
    rows += [_row(product) for product in audit.products]
    rows += [("total", "", "", f"{macs:,}", "", "", share)]
    return text_table.align(rows, right=range(2, 6))


def _products(
    program: Jaxpr,
    paths: dict[str, str],
    scopes: str = "",
    count: int = 1,
    open_ended: bool = False,
) -> Iterator[Product]:
    """Yields the matmuls, convolutions and marked lookups of a jaxpr and of its sub-jaxprs.

    A matmul of [2, 16] by [16, 4] in a scan of length 10 has the count 10, and 1,280 MACs.

    Args:
        program: the jaxpr.
        paths: each parameter's path, keyed by its spelling in marks, with dots for slashes.
        scopes: the name scopes of the equations that enclose `program`, joined by slashes.
        count: how often the enclosing scans run `program`.
        open_ended: whether `program` is inside a while loop, whose length is unknown.
    """
    for equation in program.eqns:
        # The scopes of a sub-jaxpr are relative to the equation that calls it.
        scope_path = "/".join(filter(None, (scopes, str(equation.source_info.name_stack))))
        name, bits_w, bits_x = _read_mark(scope_path, paths)
        primitive = equation.primitive.name
        # A depthwise convolution may run as one elementwise product for each kernel position (tap).
        is_tap = primitive == "mul" and scope_path.endswith(TAPS)
        if primitive in ("dot_general", *jaxprs.CONVOLUTIONS) or is_tap:
            left, right = map(_shape, equation.invars[:2])
            macs = count * _macs(equation)
            yield Product(name, "product", (left, right), bits_w, bits_x, count, macs, open_ended)
        # A mark with 0 activation bits labels a lookup. A static `slice` has no operand of indices.
        elif primitive in _LOOKUPS and bits_x == 0:
            table_shape = _shape(equation.invars[0])
            index_shape = _shape(equation.invars[1]) if len(equation.invars) > 1 else ()
            # The last axis of a gather's indices holds the coordinates of one entry.
            shapes = table_shape, index_shape[:-1]
            yield Product(name, "lookup", shapes, bits_w, 0, count, 0, open_ended)
        num_iterations = equation.params["length"] if primitive == "scan" else 1
        in_while_loop = open_ended or primitive == "while"
        bodies = list(jaxprs_in_params(equation.params))
        # The branches of `platform_dependent` compute the same product, so count only one.
        if equation.params.get("branches_platforms"):
            bodies = bodies[-1:]
        for body in bodies:
            yield from _products(body, paths, scope_path, count * num_iterations, in_while_loop)


def _read_mark(scopes: str, paths: dict[str, str]) -> tuple[str, int, int]:
    """Parses a weight's path and both operands' bit widths from the innermost mark in `scopes`.

    A mark that ends in "[dense.kernel|w4|x8]" gives ("dense/kernel", 4, 8). Without a mark, the
    scopes serve as the name, and both operands count as float. `paths` maps the dotted names in
    marks to parameter paths, whose keys may contain dots themselves.
    """
    marks = _MARK.findall(scopes)
    # A matmul of the backward pass inherits the mark, but multiplies a float cotangent.
    is_backward = "transpose(" in scopes
    if not marks or is_backward:
        return scopes, FLOAT, FLOAT
    dotted_name, bits_w, bits_x = marks[-1]
    path = paths.get(dotted_name, dotted_name.replace(".", "/"))
    return path or scopes, int(bits_w), int(bits_x)


def _macs(equation: JaxprEqn) -> int:
    """Counts the multiply-accumulates of one execution of a matmul or convolution."""
    left, right = map(_shape, equation.invars[:2])
    dimensions = equation.params.get("dimension_numbers")
    if dimensions is None:  # one tap of a depthwise convolution
        terms = 1
    elif equation.primitive.name == "dot_general":
        (left_contracted_axes, _), _ = dimensions
        terms = math.prod(left[axis] for axis in left_contracted_axes)
    else:  # a convolution, whose padding counts too
        output_channel_axis = dimensions.rhs_spec[0]
        terms = math.prod(size for axis, size in enumerate(right) if axis != output_channel_axis)
    return terms * math.prod(_shape(equation.outvars[0]))


def _shape(variable: Any) -> Shape:
    return tuple(variable.aval.shape)


def _merge(products: Iterable[Product]) -> list[Product]:
    """Merges entries that differ only in their counts, by summing executions and MACs."""
    totals: dict[Product, tuple[int, int]] = {}
    for product in products:
        without_counts = replace(product, count=0, macs=0)
        count, macs = totals.get(without_counts, (0, 0))
        totals[without_counts] = count + product.count, macs + product.macs
    return [
        replace(without_counts, count=count, macs=macs)
        for without_counts, (count, macs) in totals.items()
    ]


def _check_weights(
    products: list[Product], quantizers: dict[str, Quantizer], allow_unused: Collection[str]
) -> None:
    """Raises if a weight that the policy quantizes is unused, or used at another bit width."""
    wrong = []
    for path, quantizer in quantizers.items():
        widths = {product.weight_bits for product in products if product.name == path}
        if not widths and path not in allow_unused:
            wrong.append(f"{path} (in no marked product)")
        for bits in sorted(widths - {quantizer.bits}):
            wrong.append(f"{path} ({'float' if bits == FLOAT else f'{bits} bits'})")
    if wrong:
        raise ValueError(
            f"`function` ran no quantized matmul at the policy's bit width for {', '.join(wrong)}. "
            "Pass it the tree that `fake_quantize(policy).codes` returns, and compute each matmul "
            "with `tensor.matmul(x, weight, name=path)`. List intentionally unused weights in "
            "`allow_unused`."
        )


def _check_activations(
    products: list[Product], policy: Policy, sites: Callable[[str], str]
) -> None:
    """Raises if a quantized weight multiplies float activations that the policy quantizes."""
    wrong = [
        f"{sites(product.name)} (at {product.name})"
        for product in products
        if product.weight_bits < FLOAT
        and product.activation_bits == FLOAT
        and policy.activation(sites(product.name)) is not None
    ]
    if wrong:
        raise ValueError(
            "`function` must quantize every activation that `policy` has a quantizer for, but did "
            f"not quantize {', '.join(wrong)}. Pass the policy to those layers, or pass `sites` to "
            "map each weight's path to the name of its input activation."
        )


def _describe(quantizer: Quantizer | None) -> str:
    """Formats a quantizer for the audit table, such as "sawb+ 4 bit, channel"."""
    if quantizer is None:
        return ""
    plus = "+" if getattr(quantizer, "straight_through", False) else ""
    return f"{quantizer.kind}{plus} {quantizer.bits} bit, {quantizer.blocks.kind}"


def _row(product: Product) -> tuple[str, ...]:
    """Formats a product as the cells of one line of `table`; "+" marks a count per iteration."""
    lookup = product.kind == "lookup"
    return (
        product.name,
        (" at " if lookup else " x ").join(map(str, product.shapes)),
        f"{product.count:,}{'+' if product.open_ended else ''}",
        f"{product.macs:,}",
        str(product.weight_bits),
        "-" if lookup else str(product.activation_bits),
        product.quantizer,
    )
