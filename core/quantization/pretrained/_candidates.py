"""Chooses the parameters that post-training quantization rounds."""

from collections.abc import Callable
from typing import Any

from ...jax_tools.trees import named_leaves
from .._tracing import routers
from .._tracing.candidates import Batch, Candidate, find_constants, is_filter, is_large, judge
from .._tracing.program import Program
from .._tracing.zeros import has_structural_zeros


def find_candidates(apply: Callable[..., Any], params: Any, batch: Batch) -> dict[str, Candidate]:
    """Returns the matrices and tables of a function, by name, in the order of their first use."""
    leaves = dict(named_leaves(params))
    large = [name for name, x in leaves.items() if is_large(x)]
    program = Program.of(apply, params, batch)
    # The survey records how the traced function uses each large parameter.
    survey = program.survey([*leaves.values()], batch, large)
    # Routers choose the experts of a mixture of experts, a choice that quantization would change.
    router_names = routers.find_routers(program.jaxpr, program.names)
    buffer_kinds = find_constants(leaves)

    found = {}
    for name in survey.uses:
        if name in router_names:
            continue
        buffer_kind = buffer_kinds.get(name)
        candidate = judge(name, leaves[name].shape, survey, buffer_kind)
        if not isinstance(candidate, Candidate) or is_filter(name, survey, buffer_kind):
            continue
        # A triangular or banded matrix stays in float: calibration would fill its zeros, even
        # without a rotation.
        if candidate.is_multiplied and has_structural_zeros(leaves[name]):
            continue
        found[name] = candidate
    return found
