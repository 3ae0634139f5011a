"""A float weight with all that is needed to quantize it, as a whole or in `layer_slices`."""

import dataclasses

import jax

from .lora import Update
from .stored import Stored
from .trainable import Recipe


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class FloatWeight:
    """A weight, or some of its layers, before quantization."""

    values: jax.Array
    update: Update | None
    """The LoRA adapter that is merged into it."""
    recipe: Recipe = dataclasses.field(metadata={"static": True})
    is_loop_constant: bool = dataclasses.field(default=False, metadata={"static": True})
    """Every step of an enclosing loop uses it, so it is better quantized once, before that loop."""

    def merge(self) -> jax.Array:
        """Returns the values with the adapter's update."""
        return self.values if self.update is None else self.update.add_to(self.values)

    def quantize(self) -> Stored:
        """Returns the quantized weight, if its recipe has no clips; gradients reach `values`."""
        recipe = self.recipe
        # Float inputs multiply dequantized values anyway. Unpacked, these serve both the forward
        # and the backward pass, so FSDP gathers them once, and a CPU saves the packing.
        if recipe.activation is None and recipe.quantizer.blocks.kind == "group":
            recipe = dataclasses.replace(recipe, packs=False)
        return self.for_training(recipe.round(self.merge(), {}))

    def for_training(self, merged: Stored) -> Stored:
        """Returns what a call multiplies, given the quantized result of `merge`; see `lora`."""
        if self.update is None or not self.update.has_dropout:
            return merged
        return self.update.subtract_from(merged, self.values)


FloatWeights = dict[str, FloatWeight]
