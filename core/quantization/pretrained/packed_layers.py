"""The packed form of a module whose layers quantize themselves, and its file.

Its variables are those of `sites.deploy_variables`, which recognizers store too. The file is one of
`files.packing`, whose header names the policy.
"""

import dataclasses
import functools
import math
import os
from typing import Any

import jax
import jax.numpy as jnp

from ...jax_tools.trees import named_leaves
from ...replicas.copies import average_copies
from ..files import model_size, packing
from ..fusion.inference import Inference
from ..modules import frameworks, named_policies
from ..sites import CLIPS, deploy_variables, has_codes, sites_of, split_clips
from .network import PretrainedNetwork, Report

FORMAT = "gossamer-quantized-layers-1"


@dataclasses.dataclass(frozen=True, eq=False)
class PackedLayers(PretrainedNetwork):
    """A network whose `function` is the `apply` of the quantized module, which takes codes."""

    @property
    def module(self) -> Any:
        """The quantized module, to apply or bind to `params`."""
        return frameworks.find_linen(self.function)

    def apply(
        self, params: Any, *inputs: Any, native_attention: bool = True, **keywords: Any
    ) -> Any:
        """See `PretrainedNetwork.apply`."""
        del native_attention  # These models have no attention.
        return self.function(params, *inputs, **keywords)

    def save(self, path: str | os.PathLike[str]) -> None:
        """See `PretrainedNetwork.save`."""
        policies = named_policies.list_policies(self.module)
        name = next(name for name in policies if policies[name] == self.module.policy)
        packing.write(path, self.params, {"format": FORMAT, "policy": name})

    @functools.cached_property
    def _inference(self) -> Inference:
        return Inference(self.function)


def pack(module: Any, variables: Any) -> PackedLayers:
    """Packs the trained variables of a quantized module; packed ones stay as they are."""
    variables = split_clips(variables)
    if has_codes(variables):
        packed = variables | {CLIPS: sites_of(variables)}
    else:
        _check_is_one_finite_model(variables)
        packed = deploy_variables(module.policy, average_copies(variables))
    return PackedLayers(module.apply, packed, _make_report(packed["params"]))


def load(path: str | os.PathLike[str], model: Any) -> PackedLayers:
    """Loads what `PackedLayers.save` wrote, for the float or the quantized module."""
    module = frameworks.find_linen(model)

    def build(header: dict[str, str], variables: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        return header["policy"], variables

    name, variables = packing.read(path, (FORMAT,), "quantized network", "check the path", build)
    if name not in named_policies.list_policies(module):
        raise ValueError(
            f"{os.fspath(path)}: the file holds the weights of a speech model with the policy "
            f"{name!r}. Pass that model as `apply`, as in load_pretrained(path, "
            "speech.Transducer(config, vocabulary_size))."
        )
    return pack(named_policies.quantize(module.clone(policy=None), name), variables)


def _check_is_one_finite_model(variables: Any) -> None:
    # Every such model has a bias, which is a vector.
    if min(jnp.ndim(x) for x in jax.tree.leaves(variables["params"])) > 1:
        raise ValueError(
            "all arrays of `params` have a leading axis that the model's parameters lack. If it "
            "indexes replicas, average them with `gossamer.average`."
        )
    for name, array in named_leaves(variables):
        if not jnp.isfinite(array).all():
            raise ValueError(
                f"{name} is not finite, so training has probably diverged. Train again with a "
                "lower learning rate."
            )


def _make_report(params: Any) -> Report:
    """Counts the bits and bytes of weights as the file stores them."""
    sizes = model_size.compression_report({"params": params})
    bits = {tensor.path: tensor.bits for tensor in sizes.tensors if len(tensor.shape) > 1}
    mean_bits = 32 / sizes.ratio
    return Report(bits, mean_bits, sizes.packed_bytes, sizes.float_bytes, math.nan, logits=True)
