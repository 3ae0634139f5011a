"""What quantized modules of nnx and equinox have in common, since both hold their own arrays.

Each submodule with weights gets a subclass whose methods run quantized, and a static `Mark`.
`method_calls` runs these methods.
"""

import dataclasses
import sys
from collections.abc import Iterable, Mapping
from typing import Any, Protocol

import jax

from ...guards import user_warnings
from .._tracing import candidates, lora_packed
from .._tracing.arguments import is_array
from .._tracing.objects import Opaque
from .._tracing.plan import Parameter, Plan, name_clips
from .._tracing.traced import is_weight
from .._tracing.trainable import Recipe, is_trainable
from ..quantizer import Params
from . import methods

MARK = "_quantization"  # the attribute


@dataclasses.dataclass(frozen=True)
class Mark(Opaque):
    """The plan of a model, and the path of one of its parts."""

    plan: Plan
    path: str = ""
    is_added: bool = False  # the part lies in a module without a mark of its own

    def below(self, key: Any) -> "Mark":
        """Returns the mark of a part of this part."""
        return Mark(self.plan, extend(self.path, key), self.is_added)

    def __pdoc__(self, **options: Any) -> Any:
        """Returns the bits to wadler_lindig, by which equinox prints a module's fields."""
        return sys.modules["wadler_lindig"].pdoc(self.plan.describe_bits(), **options)


def find_mark(module: Any, from_above: Mark | None) -> Mark | None:
    """Returns the mark of a module; a float one within a quantized one follows its plan."""
    return vars(module).get(MARK) or (from_above and dataclasses.replace(from_above, is_added=True))


@dataclasses.dataclass(frozen=True)
class Norm:
    """A batch normalization layer of a module."""

    path: str
    statistics: list[jax.Array]  # its running statistics
    is_updated: bool | None  # by any call of the quantized module; None if no call was seen
    axis_name: Any  # over which it averages, or None


class Library(Protocol):
    """What is needed of a library whose modules hold their own arrays; all are by path."""

    def take_arrays(self, module: Any, *, only_trained: bool = False) -> dict[str, Any]:
        """Returns a module's weights and statistics, or only what optimizers train; no clips."""
        ...

    def find_buffers(self, module: Any) -> set[str]:
        """Returns those of the arrays that the library never trains or changes."""
        ...

    def find_weights(self, module: Any) -> dict[str, Any]:
        """Returns what `describe_weight` makes of a module's arrays, unless that is None."""
        ...

    def copy_in_float(self, module: Any, arrays: Mapping[str, Any]) -> Any:
        """Returns a copy without marks and clips, and with some arrays replaced."""
        ...

    def for_inference(self, module: Any) -> Any:
        """Returns a copy without dropout, whose normalizations use their running statistics."""
        ...

    def list_modules(self, module: Any) -> Iterable[tuple[str, Any]]:
        """Lists a module and all its submodules, with their paths."""
        ...

    def has_state(self, module: Any) -> bool:
        """Tells whether a module keeps arrays in a state that it does not hold."""
        ...

    def list_training_norms(self, module: Any, state: Any) -> list[Norm]:
        """Lists the batch normalization layers that `for_inference` changes."""
        ...

    def mark(self, module: Any, plan: Plan, clips: Mapping[str, Params], *, is_new: bool) -> Any:
        """Quantizes a result of `copy_in_float`; see `offers_init` for `is_new`."""
        ...


def extend(path: str, key: Any) -> str:
    """Returns the path of a part."""
    return f"{path}/{key}" if path else str(key)


def describe_weight(value: Any, mark: Mark | None, clips: Params) -> Any:
    """Returns a packed weight as it is, a `Parameter` for floats to round, and else None."""
    if is_weight(value):
        return value
    if mark is None or not is_array(value):
        return None
    name = mark.plan.aliases.get(mark.path, mark.path)
    mark.plan.note_small(name, value)
    is_tracked = mark.plan.tracks(name, value)
    return Parameter(value, mark.plan, name, clips, mark.is_added) if is_tracked else None


def needs_mark(weight: Any) -> bool:
    """Tells whether a result of `describe_weight` is or may be quantized itself."""
    if isinstance(weight, Parameter):
        return weight.plan.covers(weight.name, weight.value)
    return weight is not None


def warn_of_added_layers(weights: Mapping[str, Any]) -> None:
    """Tells once of each float layer that was put into a quantized module."""
    added = [x for x in weights.values() if isinstance(x, Parameter) and x.is_added]
    new = [x for x in added if isinstance(x.decision, Recipe) and x.name not in x.plan.added]
    for parameter in new:
        parameter.plan.added.add(parameter.name)
    if new:
        user_warnings.warn(
            f"The layer containing {new[0].name} was put in after `quantize` was applied to the "
            "model. The layer is quantized when the model's methods call it, but runs in float "
            "when you call it directly. Apply `quantize` to the model again."
        )


def quantize(library: Library, module: Any, plan: Plan) -> Any:
    """Returns a quantized copy of a float module, or of one that has got float layers."""
    weights = [*filter(needs_mark, library.find_weights(module).values())]
    has_only_floats = all(isinstance(x, Parameter) and not x.clips for x in weights)
    if weights and not (has_only_floats and any(x.is_added for x in weights)):
        raise ValueError(
            "the module is quantized already. Pass the original float module to `quantize`."
        )
    params = library.take_arrays(module, only_trained=True)
    plan.check(params)
    plan.kind = methods.float_class(module), str(jax.tree.structure(module))
    plan.constants = candidates.find_constants(params)
    return library.mark(library.copy_in_float(module, {}), plan, {}, is_new=True)


def put_arrays(library: Library, module: Any, arrays: Mapping[str, Any]) -> Any:
    """Returns a copy of a module with some arrays replaced, also by quantized weights."""
    trained = {name: x for name, x in arrays.items() if is_trainable(x)}
    copy = library.copy_in_float(module, {**arrays, **{n: x.weight for n, x in trained.items()}})
    plan = Plan(fixed={(name, x.shape): x.rounding for name, x in trained.items()})
    plan.merged_factors = lora_packed.list_merged_factors(arrays)
    clips = {name: name_clips(x.weight_clips, x.input_clips) for name, x in trained.items()}
    return library.mark(copy, plan, clips, is_new=False)


def offers_init(kind: type, mark: Mark, *, is_new: bool) -> bool:
    """Tells whether a module gets `init`; it hides the class's own only until it is called."""
    is_model = not mark.path and bool(mark.plan.policy.weights)
    return is_model and (is_new or not hasattr(kind, "init"))
