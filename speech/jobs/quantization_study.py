"""Quantization analysis of a transducer: products, bytes, word error rate, sensitivities.

The audit and the sizes come from the traced program and the shapes of its codes. A weight's error
is ||x_hat - x||^2 / ||x||^2; its sensitivity is the rise of the held-out loss when it alone is
quantized (see ``core.quantization.bit_allocation``).
"""

import functools
from collections.abc import Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ...core.quantization.audit import Audit, audit
from ...core.quantization.bit_allocation import OnStep, Sensitivity, sensitivity
from ...core.quantization.files.model_size import Compression, compression_report
from ...core.quantization.in_layers.sites import deploy_variables
from ...core.quantization.policy import Policy, weight_paths
from ..config.run import DataConfig
from ..features.front_end import batch_inputs
from ..networks.transducer import Transducer
from ..training.recipe import Batch, utterance_losses


class Study(NamedTuple):
    """The cost and the effect of quantizing a transducer."""

    audit: Audit
    sizes: Compression
    loss: float  # per label on the held-out recordings, in float
    quantized_loss: float  # per label, with all weights and activations quantized
    sensitivities: list[Sensitivity]  # of each quantized weight, others and activations in float


def study(
    model: Transducer,
    variables: dict[str, Any],
    batches: Iterable[Any],
    *,
    data: DataConfig,
    on_step: OnStep | None = None,
) -> Study:
    """Audits and measures a quantized transducer.

    Args:
        model: the transducer, with its policy.
        variables: "params" in float, and "clips" as `calibration.calibrate` gives them.
        batches: held-out recordings, as `loader.evaluation_batches` gives them; few shapes compile
            soonest.
        data: selects the input features, see `front_end`.
        on_step: called after each loss with the number of losses so far and in all.

    Raises:
        ValueError: if the model has no policy, a tensor that it names stayed in float, or there are
            no batches.
    """
    policy = model.policy
    if policy is None:
        raise ValueError("`model` must have a policy, which is what is studied.")
    batches = list(batches)
    if not batches:
        raise ValueError("`batches` must hold at least one batch.")
    params, plain = variables["params"], Transducer(model.config, model.vocabulary_size)
    codes = deploy_variables(policy, variables)
    num_labels = sum(int((1 - batch["label_paddings"]).sum()) for batch in batches)

    def measure(network: Transducer, variables: Any) -> float:
        return (
            float(sum(_loss_sum(network, data, variables, batch) for batch in batches)) / num_labels
        )

    def loss(params: Any) -> float:
        return measure(plain, {"params": params})

    return Study(
        audit=_audit(model, policy, codes, params, batches[0], data),
        sizes=compression_report(codes),
        loss=loss(params),
        quantized_loss=measure(model, codes),
        sensitivities=sensitivity(loss, params, weight_paths(policy, params), on_step=on_step),
    )


def _audit(model, policy: Policy, codes, params, batch: Batch, data: DataConfig) -> Audit:
    """Lists the products of the quantized transducer and their bits, for the shapes of `batch`."""
    inputs, paddings = jax.eval_shape(functools.partial(batch_inputs, data), batch)
    return audit(
        model.apply,
        codes,
        jnp.zeros(inputs.shape),
        jnp.zeros(paddings.shape),
        jnp.asarray(batch["labels"]),
        policy=policy,
        params=params,
    )


@jax.jit(static_argnums=(0, 1))
def _loss_sum(model: Transducer, data: DataConfig, variables: Any, batch: Batch) -> jax.Array:
    """The transducer loss, summed over the recordings of a batch."""
    inputs, paddings = batch_inputs(data, batch)
    transducer, _ = utterance_losses(model, variables, inputs, paddings, batch)
    return jnp.sum(transducer)
