"""Records how a jaxpr uses its parameters, while `Reader` evaluates it abstractly.

Rows are the result of a lookup in an embedding table.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from .editions import CURRENT_EDITION, Edition
from .operands import WeightView, is_matrix
from .products import Use
from .views import View

if TYPE_CHECKING:
    from .lora_search import AdapterSearch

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
    factors: set[str] = dataclasses.field(default_factory=set)  # of the LoRA adapters to merge
    routers: set[str] = dataclasses.field(default_factory=set)  # see `find_routers`
    # The table's name and the rows, by the id of the rows.
    _tables: dict[int, tuple[str, Any]] = dataclasses.field(default_factory=dict)
    # The same for concatenations, with the names of their matrices.
    _joined: dict[int, tuple[set[str], Any]] = dataclasses.field(default_factory=dict)
    # What `adapter_search` is to be told, in order.
    _search_steps: list[Callable[["AdapterSearch"], None]] = dataclasses.field(default_factory=list)

    @functools.cached_property
    def adapter_search(self) -> "AdapterSearch":
        """The search for LoRA adapters; read it only when the survey is complete.

        It runs at its first use, since only a model that seems to have an adapter needs it.
        """
        from .lora_search import AdapterSearch

        search = AdapterSearch()
        for step in self._search_steps:
            step(search)
        return search

    def find_edition(self, name: str) -> Edition:
        """Returns which release's quantization rules apply to a parameter."""
        return self.editions.get(name, CURRENT_EDITION)

    def add_use(self, use: Use, notes: Any) -> Any:
        """Records a use of a weight. It serves as `Tracker.watch`, and leaves `notes` unchanged."""
        self.uses.setdefault(use.name, []).append(use)
        return notes

    def add_factors(self, names: Sequence[str]) -> None:
        """Records matrices of LoRA adapters, which the program uses but which stay in float."""
        self.factors.update(names)
        for name in names:
            self.uses.setdefault(name, [])

    def add_outputs(self, outputs: Sequence[Any]) -> None:
        """Records what a jaxpr returns, which is a use of the matmul results among it."""
        self._search_steps.append(lambda search: search.consume(outputs))

    def add_return(self, name: str) -> None:
        """Records that a use of a weight only hands it back."""
        self._search_steps.append(lambda search: search.note_return(name))

    def add_rows(self, rows: Any, table: str) -> None:
        """Records that the array `rows` was looked up in the embedding table of that name."""
        # Holding the array keeps Python from reusing its id.
        self._tables[id(rows)] = table, rows

    def find_table(self, array: Any) -> str | None:
        """Returns the table in which an array was looked up, if any."""
        table, _ = self._tables.get(id(array), (None, None))
        return table

    def add_equation(
        self, equation: Any, weights: Sequence[str], operands: Sequence[Any], results: Sequence[Any]
    ) -> None:
        """Records what one evaluated equation reveals about the parameters among its operands.

        `weights` are the names of these parameters. The records later explain why a parameter
        stays in float, and show which parameters are shards or LoRA factors.
        """
        self._search_steps.append(lambda search: search.add_equation(equation, operands, results))
        primitive = equation.primitive.name
        if primitive == "optimization_barrier":
            self.behind_barrier.update(weights)
        self._track_concatenations(primitive, operands, results)
        if weights and primitive == "all_gather":
            self.gathers.append(Gather(weights[0], operands[0].view, equation.params))
        self._add_buffer_evidence(equation, weights, operands, results)

    def _track_concatenations(
        self, primitive: str, operands: Sequence[Any], results: Sequence[Any]
    ) -> None:
        """Updates `concatenated`, the matrices whose matmuls a concatenation or padding may hide.

        The concatenated array is followed through reshapes and slices. If it is then added to
        something, as position embeddings are, it was no weight matrix, and its parts are removed.
        """
        if primitive in _CONCATENATIONS:
            matrices = [x for x in operands if isinstance(x, WeightView) and is_matrix(x)]
            # Not a prompt or a class token, which is first repeated for each example.
            names = {matrix.name for matrix in matrices if not matrix.view.repeats}
            self.concatenated |= names
            self._joined[id(results[0])] = names, results[0]
        elif operands and id(operands[0]) in self._joined and primitive in REARRANGING:
            names, _ = self._joined[id(operands[0])]
            for result in results:
                self._joined[id(result)] = names, result
        elif primitive == "add":
            for operand in operands:
                if id(operand) in self._joined:
                    names, _ = self._joined[id(operand)]
                    self.concatenated -= names

    def _add_buffer_evidence(
        self, equation: Any, weights: Sequence[str], operands: Sequence[Any], results: Sequence[Any]
    ) -> None:
        """Records the parameters that an equation compares or freezes, which suggests a buffer.

        `weights` names the parameters among its operands. Rows that were looked up in a table count
        for that table: ``table[ids] > 0`` marks it as compared.
        """
        primitive = equation.primitive.name
        tables = [table for table in map(self.find_table, operands) if table is not None]
        # A cast to a boolean or an integer type is evidence of a mask, as a comparison is.
        is_cast_to_mask = primitive == "convert_element_type" and (
            equation.params["new_dtype"].kind in "biu"  # boolean, signed or unsigned
        )
        if primitive in _COMPARISONS or is_cast_to_mask:
            self.compared.update(weights, tables)
            return
        if primitive == "stop_gradient":
            self.frozen.update(weights, tables)
        if primitive in REARRANGING and tables:  # The results still hold the table's values.
            for result in results:
                self.add_rows(result, tables[0])
