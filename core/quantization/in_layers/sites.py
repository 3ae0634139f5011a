"""Sites where activations are quantized, and the variables of a quantizable network.

A site has a name within its layer; the rules of a policy decide what happens there, by the path
"layer/name".  Clips of these sites are variables in the collection "clips"; a forward pass with the
collection "calibration" mutable leaves activations in float and records the clips that each site
would choose. A layer is any object with the methods of `Layer`, such as a flax module.

A network's variables are its "params" and, with a policy, its "clips": those of the sites by layer,
those of weights under "weights". A weight that was unpacked has its scale there (`stored_scales`).

Of the models, `survey` is the method that runs every layer once. "Deployed" variables have their
weights as int8 codes, for inference.
"""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

import jax

from ...jax_tools.trees import join, named_leaves
from ..policy import Policy, deploy, fake_quantize, is_quantized, weight_paths
from ..quantizer import Params, Quantizer, widen_float16
from ..tensor import Quantized, Tensor
from . import stored_scales
from .layer_variables import CLIPS

CALIBRATION = "calibration"


class Layer(Protocol):
    """What a site needs of the layer it is in; flax modules have it."""

    @property
    def path(self) -> tuple[str, ...]:
        """Names of the layers that this one is in, and its own."""
        ...

    def variable(self, col: str, name: str, init_fn: Callable[..., Any], *args: Any) -> Any:
        """A variable of a collection, with its `value`."""
        ...

    def has_variable(self, col: str, name: str) -> bool:
        """Whether a collection has such a variable."""
        ...

    def sow(self, col: str, name: str, value: Any) -> bool:
        """Records a value in a collection."""
        ...

    def is_mutable_collection(self, col: str) -> bool:
        """Whether a pass may change a collection."""
        ...

    def is_initializing(self) -> bool:
        """Whether the pass only creates variables."""
        ...


def site_name(layer: Layer, name: str) -> str:
    """The path of a layer's parameter or site, as policies and audits write it."""
    return "/".join((*layer.path, name))


def site_quantizer(
    layer: Layer, policy: Policy | None, name: str, x: jax.Array
) -> tuple[Quantizer | None, Params]:
    """Returns a site's quantizer and clipping thresholds; (None, {}) if it stays in float.

    Missing thresholds are initialized from `x`.
    """
    quantizer = policy.activation(site_name(layer, name)) if policy else None
    if quantizer is None or _calibrates(layer):
        return None, {}
    clips: Any = {}
    has_parameters = bool(jax.eval_shape(quantizer.init, x))  # `init` returns {} without any
    if has_parameters:
        if not layer.has_variable(CLIPS, name) and not layer.is_mutable_collection(CLIPS):
            raise ValueError(
                f"`variables` lack the clipping thresholds of {site_name(layer, name)}. Add them "
                "to float variables with `model.from_float(variables, *inputs)`."
            )
        clips = layer.variable(CLIPS, name, quantizer.init_activations, x).value
    return quantizer, clips


def calibrate_site(layer: Layer, policy: Policy | None, name: str, x: jax.Array) -> None:
    """In a calibration pass, records the clips that a site would choose for `x`."""
    quantizer = policy.activation(site_name(layer, name)) if policy else None
    if quantizer is not None and _calibrates(layer):
        layer.sow(CALIBRATION, name, quantizer.init_activations(x))


def _calibrates(layer: Layer) -> bool:
    """Whether this is a calibration pass, which records thresholds and quantizes nothing."""
    # Every collection is mutable at initialization, which must see codes as training does.
    return layer.is_mutable_collection(CALIBRATION) and not layer.is_initializing()


def quantize_site(layer: Layer, policy: Policy | None, name: str, x: Tensor) -> Tensor:
    """Quantizes a layer's activation `name` if the policy says so and it is still float."""
    if isinstance(x, Quantized):
        return x
    calibrate_site(layer, policy, name, x)
    quantizer, clips = site_quantizer(layer, policy, name, x)
    return x if quantizer is None else quantizer.codes(clips, x)


def check_weight(layer: Layer, policy: Policy | None, name: str, weight: Tensor) -> None:
    """Raises if a weight that the policy quantizes reaches its layer in float."""
    if policy is None or is_quantized(weight) or layer.is_mutable_collection(CALIBRATION):
        return
    if not layer.is_initializing() and policy.weight(path := site_name(layer, name)) is not None:
        raise ValueError(
            f"`policy` quantizes {path}, but that weight has reached its layer in float. Create "
            "the model without `policy`, and wrap it: `gossamer.quantize(model, policy)`."
        )


WEIGHTS = "weights"  # key of the weights' clips beside those of the sites


def choose_clips(model: Any, params: Any, *inputs: Any, **keywords: Any) -> dict[str, Any]:
    """Calibrates the "clips" collection of clipping thresholds, by a float pass over one batch.

    Args:
        model: a flax module with a `policy`, and a method `survey` that runs all of its layers.
        params: its float parameters.
        *inputs: the arguments of that method.
        **keywords: further ones, or another `method`.
    """
    keywords["method"] = keywords.get("method") or "survey"
    # An image network's pass uses the statistics of this batch, and so runs its dropout too.
    options = {"mutable": [CALIBRATION, "batch_stats"], "rngs": {"dropout": jax.random.key(0)}}
    _, recorded = model.apply({"params": params}, *inputs, **options, **keywords)
    # The float pass visits more sites than the quantized one, where some inputs are already codes.
    variable_shapes = jax.eval_shape(lambda: model.init(jax.random.key(0), *inputs, **keywords))
    activation_clips = _select_clips(recorded.get(CALIBRATION, {}), variable_shapes.get(CLIPS, {}))
    return activation_clips | {WEIGHTS: fake_quantize(model.policy).init(params)}


def _select_clips(recorded: Any, needed: Mapping[str, Any]) -> Any:
    """Returns the thresholds that a calibration pass recorded, for the sites in `needed` only.

    Both are nested dictionaries, keyed by layer and then by site. Flax's `sow` records a tuple with
    one entry per call, so ``{"dense": {"input": (clips,)}}`` gives ``{"dense": {"input": clips}}``.
    """
    if isinstance(recorded, tuple):
        return recorded[0]  # Each site is called once.
    return {name: _select_clips(recorded[name], branch) for name, branch in needed.items()}


def split_clips(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Moves the clipping thresholds out of "params", where the optimizer trains them.

    ``{"params": {"dense": d, "clips": c}}`` becomes ``{"params": {"dense": d}, "clips": c}``, the
    form that the layers read.
    """
    if "params" not in variables:
        raise ValueError(
            "for a Linen module, pass the full variables dictionary, such as "
            f'`{{"params": ...}}`, got the keys {", ".join(map(str, variables)):.80}.'
        )
    params = dict(variables["params"])
    # The entry for the weights' thresholds always exists, and trained thresholds take precedence.
    clips = {WEIGHTS: {}, **variables.get(CLIPS, {}), **params.pop(CLIPS, {})}
    return {**variables, "params": params, CLIPS: clips}


def find_float_weights(policy: Policy, params: Any) -> dict[str, Quantizer]:
    """Returns, by path, the quantizer of each selected weight that is not quantized yet."""
    leaves = dict(named_leaves(params, is_quantized))
    # Dummy leaves keep `weight_paths` from descending into the fields of a `Quantized`.
    selected = weight_paths(policy, dict.fromkeys(leaves, 0))
    return {
        path: quantizer for path, quantizer in selected.items() if not is_quantized(leaves[path])
    }


def quantize_variables(policy: Policy | None, variables: dict[str, Any]) -> dict[str, Any]:
    """Differentiably quantizes each float weight that a policy selects; codes pass as they are."""
    if policy is None:
        return variables
    quantizers = find_float_weights(policy, variables["params"])

    def quantize(path: Any, weight: Tensor) -> Tensor:
        """Quantizes one selected float weight with its thresholds; returns others unchanged."""
        if (quantizer := quantizers.get(join(path))) is None or isinstance(weight, Quantized):
            return weight
        clips = variables[CLIPS][WEIGHTS].get(join(path), {})
        # A weight that was unpacked from a file keeps its stored scale, and so its quantized
        # values.
        if stored_scales.SCALE in clips:
            return stored_scales.quantize(quantizer, clips, widen_float16(weight))
        return quantizer.codes(clips, widen_float16(weight))

    codes = jax.tree.map_with_path(quantize, variables["params"], is_leaf=is_quantized)
    return variables | {"params": codes}


def deploy_variables(policy: Policy | None, variables: dict[str, Any]) -> dict[str, Any]:
    """The variables of one of gossamer's networks for inference, with its weights as int8 codes.

    Args:
        policy: by which the network was trained; None returns the variables unchanged.
        variables: "params" and "clips". Of the clips, only those of activations are returned.

    Example:
        >>> from gossamer.core.quantization import Policy, deploy_variables, max_abs
        >>> policy = Policy(weights=(("kernel", max_abs(4)),))
        >>> variables = {"params": {"kernel": jnp.ones((4, 2))}, "clips": {"weights": {}}}
        >>> deploy_variables(policy, variables)["params"]["kernel"].codes.dtype
        dtype('int8')
    """
    if policy is None:
        return variables
    # Under jit, as in training: eagerly computed scales differ in their last bits.
    variables = deploy(jax.jit(quantize_variables, static_argnums=0)(policy, variables))
    return variables | {CLIPS: sites_of(variables)}


def sites_of(variables: dict[str, Any]) -> dict[str, Any]:
    """The clips of activations, without those of weights."""
    return {name: clips for name, clips in variables[CLIPS].items() if name != WEIGHTS}
