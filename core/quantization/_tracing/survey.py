"""Records how a jaxpr uses its parameters, while `Reader` evaluates it abstractly.

Terms:

    reader   `Reader`, the jaxpr interpreter that tracks each weight from its parameter to its uses
    view     a rearranged or sliced parameter, as indices into its flattened elements: `start`, plus
             static `offsets` for each axis, plus picks
    use      one place where a jaxpr reads a weight; `Use.axes` is set only for a matmul or
             convolution, and names its stack, input and output axes
    edition  the quantization rules of one release, which models trained under it keep
    adapter  a LoRA update s A B of a base weight W; its factors are A (`down`) and B (`up`), and
             merging replaces W by W + s A B
    router   the small matrix whose scores choose the experts of a mixture of experts
    rows     the result of a lookup in an embedding table
    buffer   a parameter that is a constant, such as a mask, and so stays in float
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from .editions import CURRENT_EDITION, Edition
from .lora_search import AdapterSearch
from .operands import WeightView, is_matrix
from .products import Use
from .views import View

_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")
_CONCATENATIONS = ("concatenate", "stack", "pad")
# After these, rows that were looked up still have the values of their table.
REARRANGING = (
    *("reshape", "squeeze", "transpose", "broadcast_in_dim", "slice", "dynamic_slice", "gather"),
    *("split", "copy", "convert_element_type", "stop_gradient"),
)


class Gather(NamedTuple):
    """An `all_gather` of a parameter."""

    name: str
    view: View
    options: Mapping[str, Any]  # of its equation


@dataclasses.dataclass
class Survey:
    """The uses of each parameter, and evidence that it is a mask or buffer; all keyed by name."""

    uses: dict[str, list[Use]] = dataclasses.field(default_factory=dict)
    compared: set[str] = dataclasses.field(default_factory=set)
    frozen: set[str] = dataclasses.field(default_factory=set)  # by `stop_gradient`
    behind_barrier: set[str] = dataclasses.field(default_factory=set)  # `optimization_barrier`
    concatenated: set[str] = dataclasses.field(default_factory=set)  # or padded, as a matrix
    gathers: list[Gather] = dataclasses.field(default_factory=list)
    editions: Mapping[str, Edition] = dataclasses.field(default_factory=dict)
    adapter_search: AdapterSearch = dataclasses.field(default_factory=AdapterSearch)
    factors: set[str] = dataclasses.field(default_factory=set)  # of the LoRA adapters to merge
    routers: set[str] = dataclasses.field(default_factory=set)  # see `find_routers`
    # By the id of the rows, which are kept so that no other array gets it.
    _tables: dict[int, tuple[str, Any]] = dataclasses.field(default_factory=dict)
    # The same for concatenations, with the names of their matrices.
    _joined: dict[int, tuple[set[str], Any]] = dataclasses.field(default_factory=dict)

    def find_edition(self, name: str) -> Edition:
        """Returns which release's quantization rules apply to a parameter."""
        return self.editions.get(name, CURRENT_EDITION)

    def add_use(self, use: Use, notes: Any) -> Any:
        """Records a use of a weight. It serves as `Reader.watch`, and returns `notes` unchanged."""
        self.uses.setdefault(use.name, []).append(use)
        return notes

    def add_factors(self, names: Sequence[str]) -> None:
        """Records matrices of LoRA adapters, which the program uses but which stay in float."""
        self.factors.update(names)
        for name in names:
            self.uses.setdefault(name, [])

    def add_rows(self, rows: Any, table: str) -> None:
        """Records that an array was looked up in a table."""
        self._tables[id(rows)] = table, rows

    def find_table(self, array: Any) -> str | None:
        """Returns the table in which an array was looked up, if any."""
        return self._tables.get(id(array), (None,))[0]

    def add_equation(
        self, equation: Any, weights: Sequence[str], operands: Sequence[Any], results: Sequence[Any]
    ) -> None:
        """Records whether an equation compares, freezes, concatenates or gathers parameters.

        `weights` names the parameters among its operands. Rows looked up in a table count for that
        table.
        """
        self.adapter_search.add_equation(equation, operands, results)
        primitive = equation.primitive.name
        if primitive == "optimization_barrier":
            self.behind_barrier.update(weights)
        if primitive in _CONCATENATIONS:
            # Not a prompt or a class token, which is first repeated for each example.
            matrices = [x for x in operands if isinstance(x, WeightView) and is_matrix(x)]
            names = {x.name for x in matrices if not x.view.repeats}
            self.concatenated |= names
            self._joined[id(results[0])] = names, results[0]
        elif operands and id(operands[0]) in self._joined and primitive in REARRANGING:
            # A rearranged concatenation still stands for the same matrices.
            self._joined |= {id(x): (self._joined[id(operands[0])][0], x) for x in results}
        elif primitive == "add":  # as position embeddings are, which rightly stay in float
            for operand in operands:
                self.concatenated -= self._joined.get(id(operand), (set(),))[0]
        if weights and primitive == "all_gather":
            self.gathers.append(Gather(weights[0], operands[0].view, equation.params))
        tables = [table for table in map(self.find_table, operands) if table is not None]
        # A cast to a boolean or an integer type is evidence of a mask, as a comparison is.
        is_condition = primitive == "convert_element_type" and (
            equation.params["new_dtype"].kind in "biu"
        )
        if primitive in _COMPARISONS or is_condition:
            self.compared.update(weights, tables)
            return
        if primitive == "stop_gradient":
            self.frozen.update(weights, tables)
        if primitive in REARRANGING and tables:
            for result in results:
                self.add_rows(result, tables[0])
