"""Finds the routers of a mixture of experts, by the flow of data.

A router is a small matrix whose scores choose the experts of each token. Quantizing it saves almost
nothing, and sends the tokens whose scores are close to other experts. So it stays in float.

A weight with E outputs counts as a router if its scores reach a selection, such as `top_k` or
`argmax`, without passing another matmul, and if the resulting choice then indexes, masks or scales

- a stack of E matrices, or its outputs;
- E separate matrices, or their outputs;
- one matrix, or its outputs, that the program divides into E equal parts; or
- the groups of a ragged matmul.

Weights from which the scores were computed do not count as experts. That tells a router from the
output layer of a model that generates tokens or searches with beams. The result is still a guess.
"""

from collections.abc import Sequence
from typing import Any

from .editions import CURRENT_EDITION, Edition
from .selections import may_select


def find_routers(jaxpr: Any, names: Sequence[str], edition: Edition = CURRENT_EDITION) -> list[str]:
    """Lists the routers of a function whose first arguments are the parameters with these names."""
    if not edition.recognizes_routers or not may_select(jaxpr):
        return []
    from .router_search import search_routers  # late: without a selection there is no router

    return search_routers(jaxpr, names, edition)
