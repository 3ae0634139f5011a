"""The rules and defaults of quantization in which releases differ.

A model that was trained with some weights in float, or with others quantized, loses accuracy if
that changes. A training checkpoint records neither its release nor its program, so it cannot be
converted: the argument `release` selects its rules instead. A packed weight carries its edition.
These editions exist for stored models alone.

A weight is followed if it is still recognized after an operation, and so quantized. `q4_0` is the
4-bit format of llama.cpp.
"""

import enum


class Edition(enum.IntEnum):
    """An edition of the rules, named by the release that brought it; files store its number."""

    V0_5 = 1
    V0_6 = 2
    V0_7 = 3
    V0_8 = 4  # differs only for `q4_0`
    V0_10 = 5  # differs only for tables that are looked up by columns
    V0_11 = 6
    V0_12 = 7
    V0_13 = 8

    @property
    def recognizes_buffers(self) -> bool:
        """Masks, sines, and tables that are only sliced, compared or frozen stay in float."""
        return self >= Edition.V0_6

    @property
    def follows_indirect_uses(self) -> bool:
        """A weight is followed through concatenation, `shard_map`, loop carries and branches."""
        return self >= Edition.V0_6

    @property
    def widens_levels(self) -> bool:
        """The quantization levels of `trainable` grow with their weights."""
        return self >= Edition.V0_6

    @property
    def decides_at_first_use(self) -> bool:
        """A weight that a module's `init` does not use is quantized once a later call uses it."""
        return self >= Edition.V0_6

    @property
    def follows_custom_derivatives(self) -> bool:
        """In training, a weight that a custom derivative returns still gets quantized inputs."""
        return self != Edition.V0_6

    @property
    def follows_all_gather(self) -> bool:
        """A weight that is gathered from its shards is quantized."""
        return self >= Edition.V0_7

    @property
    def follows_custom_vmap(self) -> bool:
        """A weight that is multiplied inside `custom_vmap` is quantized."""
        return self >= Edition.V0_7

    @property
    def recognizes_filters(self) -> bool:
        """A frozen matrix with many zeros stays in float."""
        return self >= Edition.V0_7

    @property
    def splits_products(self) -> bool:
        """A matmul over several matrices, or one shard of the outputs, gets quantized inputs."""
        return self >= Edition.V0_7

    @property
    def keeps_first_decision(self) -> bool:
        """A function's first call decides for all later ones; otherwise each decides for itself."""
        return self >= Edition.V0_7

    @property
    def joins_shards(self) -> bool:
        """A call with a full weight quantizes it as an earlier call quantized its shards."""
        return self >= Edition.V0_7

    @property
    def groups_by_weight_axes(self) -> bool:
        """`q4_0` groups inputs in the order of the weight's axes, not of an einsum's letters."""
        return self >= Edition.V0_8

    @property
    def separates_columns(self) -> bool:
        """In a table that is looked up as ``table[:, ids]``, each token has scales of its own.

        This is for the policies that choose their weights. Others say what shares a scale, and the
        shapes of their learned clips follow from that.
        """
        return self >= Edition.V0_10

    @property
    def has_current_policies(self) -> bool:
        """`low_bits()` has 8-bit activations, not 4, and `nvfp4()` a power of two as its scale."""
        return self >= Edition.V0_11

    @property
    def follows_dropconnect(self) -> bool:
        """A weight that is multiplied only behind DropConnect is quantized."""
        return self >= Edition.V0_11

    @property
    def recognizes_routers(self) -> bool:
        """Routers of stacked or separate experts stay in float."""
        return self >= Edition.V0_11

    @property
    def recognizes_joined_experts(self) -> bool:
        """Routers also stay in float if one matrix holds all their experts."""
        return self >= Edition.V0_12

    @property
    def balances_inputs(self) -> bool:
        """Before a rotation, inputs with tiny weights are rescaled."""
        return self >= Edition.V0_11

    @property
    def balances_all_inputs(self) -> bool:
        """Inputs are also rescaled if their weights are zero, or fewer than eight."""
        return self >= Edition.V0_12

    @property
    def reads_zeros_once(self) -> bool:
        """A weight that is triangular or banded before training is never rotated."""
        return self == Edition.V0_12

    @property
    def counts_zeros(self) -> bool:
        """A matrix is not rotated while a twentieth of its weights are zero."""
        return self >= Edition.V0_13

    @property
    def tests_constants_in_each_call(self) -> bool:
        """Masks, sines and filters stay in float while they are such; else as first seen."""
        return self >= Edition.V0_13

    @property
    def merges_lora(self) -> bool:
        """LoRA adapters are merged by default, at least in the formats of other runtimes."""
        return self >= Edition.V0_11

    @property
    def keeps_lora_branches(self) -> bool:
        """In our own formats, adapters beside their base layers stay separate by default."""
        return self >= Edition.V0_12

    @property
    def merges_any_adapter(self) -> bool:
        """Adapters with dropout or with a high rank can be merged."""
        return self >= Edition.V0_12

    @property
    def follows_training_shards(self) -> bool:
        """Calls before training do not decide in which shards a weight is quantized."""
        return self >= Edition.V0_12

    @property
    def in_files(self) -> "Edition":
        """The edition saved with a quantized weight; other saved fields cover all later changes."""
        return min(self, Edition.V0_7)


CURRENT_EDITION = max(Edition)
_BY_RELEASE = {
    "0.5.0": Edition.V0_5,
    "0.6.0": Edition.V0_6,
    "0.7.0": Edition.V0_7,
    "0.8.0": Edition.V0_8,
    "0.9.0": Edition.V0_8,
    "0.10.0": Edition.V0_10,
    "0.11.0": Edition.V0_11,
    "0.12.0": Edition.V0_12,
}


def find_edition(release: str | None) -> Edition:
    """Returns the edition that the argument `release` of a public function selects."""
    if release is None:
        return CURRENT_EDITION
    if release not in _BY_RELEASE:
        choices = ", ".join(f'"{name}"' for name in _BY_RELEASE)
        raise ValueError(f"`release` must be {choices} or None, got {release!r}.")
    return _BY_RELEASE[release]
