"""Programs that our interpreters rewrite keep the user's scopes and source lines."""

import jax
import jax.numpy as jnp
import pytest
from jax.extend.core import jaxprs_in_params

import gossamer
from gossamer.core.jax_tools import jaxprs
from gossamer.core.mesh_nodes.ownership import find_ownership
from gossamer.core.quantization.packed.network import for_inference

from ...arrays import draw_on_device as draw


@jax.jit
def layer(kernel, x):
    with jax.named_scope("inner"):
        return jnp.arctan(x @ kernel)


def network(params, x):
    with jax.named_scope("outer"):
        hidden = layer(params["kernel"], x)
    return jax.nn.softmax(hidden @ hidden.T) @ hidden  # attention, for which calls are inlined


def find_arctans(jaxpr, scopes=()):
    for equation in jaxpr.eqns:
        own = (*scopes, *filter(None, str(equation.source_info.name_stack).split("/")))
        if equation.primitive.name == "atan":
            yield own, jaxprs.locate(equation)
        for body in jaxprs_in_params(equation.params):
            yield from find_arctans(body, own)


def test_a_rule_may_compute_anything():
    def spell(equation, operands):
        return [f"{equation.primitive.name}({', '.join(operands)})"]

    closed = jax.make_jaxpr(lambda x: jax.lax.sin(x) * 2.0)(1.0)
    found = jaxprs.interpret(closed, ["x"], spell, lambda _, value: f"{float(value):g}")
    assert found == ["mul(sin(x), 2)"]


@pytest.mark.slow
def test_ownership_sees_the_nodes_index_inside_a_linear_solver():
    def update(gradient, weight):
        def scale(x):
            return x * (1 + jax.lax.axis_index("node"))

        return jax.scipy.sparse.linalg.cg(scale, jax.lax.psum(gradient, "node"))[0]

    jaxpr = jax.make_jaxpr(update, axis_env=[("node", 2)])(draw(3), draw(3))
    assert find_ownership(jaxpr, 1, "node").weights == [True]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["quantize", "deployed", "for_inference"])
def test_scopes_and_lines_survive(way):
    params, x = {"kernel": draw(32, 32)}, draw(4, 32)
    ((scopes, line),) = find_arctans(jax.make_jaxpr(network)(params, x).jaxpr)
    assert scopes == ("outer", "inner")
    function = gossamer.quantize(network)
    if way != "quantize":
        params = jax.eval_shape(function.deploy, params, {}, x)
        function = gossamer.deployed(network) if way == "deployed" else for_inference(network)
    assert [*find_arctans(jax.make_jaxpr(function)(params, x).jaxpr)] == [(scopes, line)]
