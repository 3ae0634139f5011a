"""The packed form of a module whose layers quantize themselves, and its file.

Its variables are those of `sites.deploy_variables`, which recognizers store too. The file is one of
`files.packing`, whose header describes the policy (`files.policy_description`).

The packed variables are "params", with int8 codes for the weights, and "clips", with the thresholds
of the activations ("sites").
"""

import dataclasses
import functools
import json
import math
import os
from typing import Any

import jax
import jax.numpy as jnp

from ...jax_tools.trees import named_leaves
from ...replicas.copies import average_copies
from ..files import model_size, packing, policy_description
from ..files.policy_names import CUSTOM, LAYERS_FORMAT, LAYERS_FORMATS
from ..fusion.inference import Inference
from ..in_layers.layer_variables import CLIPS, has_codes
from ..in_layers.sites import deploy_variables, find_float_weights, sites_of, split_clips
from ..modules import frameworks, named_policies
from .network import PretrainedNetwork, Report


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
        header = {"format": LAYERS_FORMAT, "policy": policy_description.name_policy(self.module)}
        header |= policy_description.make_header(self.module, self.params)
        packing.write(path, self.params, header)

    @functools.cached_property
    def _inference(self) -> Inference:
        return Inference(self.function)


def pack(module: Any, variables: Any) -> PackedLayers:
    """Packs the trained variables of a quantized module; packed ones stay as they are."""
    variables = split_clips(variables)
    if has_codes(variables) and not find_float_weights(module.policy, variables["params"]):
        # All weights are quantized already, so only the activations' thresholds are still needed.
        packed = variables | {CLIPS: sites_of(variables)}
    else:
        _check_is_one_finite_model(variables)
        # Arrays whose copies differ between this process's devices are averaged first.
        packed = deploy_variables(module.policy, average_copies(variables))
    return PackedLayers(module.apply, packed, _make_report(packed["params"]))


def load(path: str | os.PathLike[str], model: Any) -> PackedLayers:
    """Loads the file of a model whose layers quantize themselves.

    Args:
        path: what `PackedLayers.save` or `speech.save` wrote.
        model: the float or the quantized module. A user's activation quantizer needs the latter.
    """
    from ..modules import linen_layers  # which imports flax

    module = frameworks.find_linen(model)
    policies = named_policies.list_policies(module)

    def build(header: dict[str, str], variables: dict[str, Any]) -> tuple[Any, Any, Any]:
        name = _read_name(header)
        # The policy of the user's module has the classes of any custom quantizers.
        module_policy = getattr(module, "policy", None) if policies else None
        policy = policy_description.read_policy(header, name, variables, policies, module_policy)
        return name, policy, variables

    kind = "quantized network"
    name, policy, variables = packing.read(path, LAYERS_FORMATS, kind, "check the path", build)
    if name is None:
        raise ValueError(
            f"{os.fspath(path)}: the file holds a speech model in float. Open it with "
            "`gossamer.speech.load_trainable`."
        )
    if not policies or name not in (*policies, CUSTOM):
        raise ValueError(
            f"{os.fspath(path)}: the file holds the weights of a speech or image model with the "
            f"policy {name!r:.80}. Pass that model as `apply`, as in load_pretrained(path, "
            "speech.Transducer(config, vocabulary_size))."
        )
    quantized = named_policies.quantize(linen_layers.in_float(module), policy)
    # A file stores no empty collection, but the layers expect one.
    variables = {CLIPS: {}} | variables
    return PackedLayers(quantized.apply, variables, _make_report(variables["params"]))


def _read_name(header: dict[str, str]) -> str | None:
    """Returns the name of the policy, which each of the `LAYERS_FORMATS` keeps in another place."""
    if header["format"] == LAYERS_FORMAT:
        return header["policy"]
    # A speech model's file has it in an entry of its own, or in its configuration.
    if "quantize" in header:
        return json.loads(header["quantize"])
    return json.loads(header["config"]).get("quantize")


def _check_is_one_finite_model(variables: Any) -> None:
    """Raises if the parameters have a leading replica axis, or if any variable is not finite."""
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
    """Counts the bits and bytes of weights as the file stores them; no divergence is measured."""
    sizes = model_size.compression_report({"params": params})
    bits = {tensor.path: tensor.bits for tensor in sizes.tensors if len(tensor.shape) > 1}
    mean_bits = 32 / sizes.ratio  # The compression ratio is relative to float32.
    return Report(
        bits, mean_bits, sizes.packed_bytes, sizes.float_bytes, divergence=math.nan, logits=True
    )
