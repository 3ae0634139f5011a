"""The weights that a jaxpr is interpreted with: their quantized forms and the rules for each."""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from ....jax_tools import varying
from ....jax_tools.lasting_derivatives import lasting_jvp
from ....kernels.matmul.layout import PackedCodes
from ...quantizer import Quantizer
from .. import (
    sharding,
)
from ..editions import CURRENT_EDITION, Edition
from ..float_weights import FloatWeights
from ..lora import Adapters, list_factors
from ..operands import (
    Concatenation,
    WeightView,
    list_views,
)
from ..stored import Stored, is_fused, read


@dataclasses.dataclass(frozen=True)
class WeightTable:
    """Answers questions about tracked weights, and dequantizes them. It records nothing."""

    stored: Mapping[str, Stored]
    """The quantized weights by name; a `WeightView` of one has no `floats`."""
    float_weights: FloatWeights = dataclasses.field(default_factory=dict)
    """The float originals from which a scan or checkpoint quantizes one layer at a time."""
    adapters: Adapters = dataclasses.field(default_factory=dict)
    """The merged LoRA adapters, by base weight."""
    editions: Mapping[str, Edition] = dataclasses.field(default_factory=dict)
    """The rules for weights that are not quantized yet; by default, those of this release."""

    def with_layers(self, layers: FloatWeights) -> "WeightTable":
        """Returns a table in which freshly quantized layer slices replace their full weights."""
        stored = {**self.stored, **{name: layer.quantize() for name, layer in layers.items()}}
        return dataclasses.replace(self, stored=stored, float_weights=self.float_weights | layers)

    def edition(self, weight: WeightView) -> Edition:
        """Returns which release's quantization rules apply to a weight."""
        if weight.name in self.stored:
            return self.stored[weight.name].edition
        return self.editions.get(weight.name, CURRENT_EDITION)

    def tracks_indirectly(self, value: Any) -> bool:
        """Whether a value is tracked through concatenation, `shard_map` and control flow.

        False only for weights under the rules of release 0.5.0; see `Edition`.
        """
        return not isinstance(value, WeightView) or self.edition(value).follows_indirect_uses

    def is_factor(self, value: Any) -> bool:
        """Whether a value is the matrix A or B of a merged LoRA adapter."""
        return isinstance(value, WeightView) and value.name in list_factors(self.adapters)

    def is_training_any(self, operands: Sequence[Any]) -> bool:
        """Whether the operands include a weight in quantization-aware training.

        Such a weight has floats that receive its gradients, while a deployed one has only integers.
        """
        weights = list_views(operands)
        if self.stored and any(map(self.is_factor, weights)):
            return True  # The LoRA factors of a quantized model are trained.
        for weight in weights:
            if weight.floats is not None:  # not quantized
                continue
            stored = self.stored[weight.name]
            if stored.numbers is not None:
                return True
            # Unpacked codes carry their own gradients in training, and so have a float dtype.
            codes = jax.tree.leaves(stored.codes)[0]
            if jnp.issubdtype(codes.dtype, jnp.floating):
                return True
        return False

    def needs_matmul_inputs(self, operands: Sequence[Any]) -> bool:
        """Whether the inputs of any weight among the operands must be quantized or observed.

        If so, its matmul must not run inside an opaque kernel, which would hide these inputs.
        """
        for weight in list_views(operands):
            is_observed = weight.floats is not None  # a float weight is tracked only for `watch`
            if is_observed or self.stored[weight.name].activation is not None:
                return True
        return False

    def must_inline_reference(self, operands: Sequence[Any]) -> bool:
        """Whether to inline a reference implementation instead of using its custom derivative.

        That is needed if the custom rule would skip quantizing or observing the matmuls' inputs.
        """
        return self.needs_matmul_inputs(operands) and not self.may_run_forward_rule(operands)

    def may_run_forward_rule(self, operands: Sequence[Any]) -> bool:
        """Whether a custom derivative's forward rule may run on the quantized weights.

        That saves a second forward pass on dequantized weights. The user's backward rule knows
        nothing of quantization, so it is right only where quantizing has the identity as its
        derivative (the straight-through estimator). All weights among the operands must be
        quantized in that way and have no merged LoRA adapter, and one must be in training.
        """
        weights = list_views(operands)
        if any(x.floats is not None or x.name in self.adapters for x in weights):
            return False
        quantized = (self.stored[x.name] for x in weights)
        is_straight_through = all(
            passes_gradients(stored, stored.activation) for stored in quantized
        )
        return is_straight_through and self.is_training_any(operands)

    def find_stored(self, weight: WeightView) -> Stored:
        """Returns the quantized weight behind a view, with the view's `stop_gradient` applied.

        Under `shard_map`, its arrays are cast to vary over the same mesh axes as the view.
        """
        stored = varying.over(self.stored[weight.name], varying.axes_of_type(weight.like))
        return jax.lax.stop_gradient(stored) if weight.is_frozen else stored

    def as_array(self, value: Any, *, for_gradients: bool = False) -> Any:
        """Returns a weight as a float array, dequantized if need be; other values pass through.

        This reports no use, and so suits a weight that is only passed on; see `Tracker.as_array`.

        Args:
            value: an array, a `WeightView` or a `Concatenation`.
            for_gradients: whether only a backward pass needs the array. It may then come from
                `Stored.numbers`, which saves unpacking the codes.
        """
        if isinstance(value, Concatenation):
            parts = [self.as_array(part, for_gradients=for_gradients) for part in value.parts]
            return jnp.concatenate(parts, value.axis)
        if not isinstance(value, WeightView):
            return value
        if value.dropout:  # DropConnect has dequantized it already.
            return value.values
        if value.floats is not None:
            return value.floats
        dequantize = functools.partial(read, name=value.name, for_gradients=for_gradients)
        dequantized = sharding.like_result(
            dequantize, value.like, value.view, self.find_stored(value)
        )
        # After a custom derivative or a LoRA sum, the gradients must flow to `gradient_source`.
        array, source = dequantized.astype(value.like.dtype), value.gradient_source
        return array if source is None else with_derivative_of(array, source)


@lasting_jvp
def with_derivative_of(value: Any, source: Any) -> Any:
    """Returns `value` with the derivative of `source`; a forward pass never computes `source`."""
    del source
    return value


with_derivative_of.defjvp(lambda primals, tangents: (with_derivative_of(*primals), tangents[1]))


def passes_gradients(weight: Stored, quantizer: Quantizer | None) -> bool:
    """Tells whether the gradients of a product are those of its inputs before their rounding."""
    is_packed = isinstance(weight.codes.codes, PackedCodes)
    return quantizer is None or (is_packed and is_fused(quantizer))
