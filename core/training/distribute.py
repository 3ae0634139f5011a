"""The distributed optimizer and training step of a configuration.

A single learner's optimizer is distributed by chaining: with a dense or compressed mean of
gradients before it or of updates after it, or with an average of weights after it.

References:
    W. Zhang et al., "Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized
        Stochastic Gradient Descent", 2021, arXiv:2112.01433 (SSGD, SSGD*, DPSGD).
    X. Cui et al., "Asynchronous Decentralized Distributed Training of Acoustic Models", 2021,
        arXiv:2110.11199 (delay by one).
    C.-Y. Chen et al., "ScaleCom: Scalable Sparsified Gradient Compression for
        Communication-Efficient Distributed Training", 2020, arXiv:2104.11125.
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import optax

from .. import gradient_compression
from ..gossip import delayed_mean, gossip, local_sgd
from ..gradient_compression import compressed_gossip, error_feedback, low_rank
from ..gradient_compression.diloco_recipe import diloco
from ..gradient_compression.local_muon import count_local_steps, muloco
from ..gradient_compression.low_rank_optimizer import low_rank_adamw
from ..gradient_compression.optimizers import sparse_adamw, sparse_sgd
from ..learners_config import CompressionConfig, LearnersConfig
from ..programs.split_step import SplitStep
from . import asynchronous, gradient_similarity, landscape, loop, weight_noise
from .moving_average import moving_average
from .step import Loss, sampled_consensus_distance

Rate = Callable[..., optax.ScalarOrSchedule]  # rate(factor=1.0): the learning rate times a factor


class Optimizers(NamedTuple):
    """What a rule builds its optimizer from: those of optax, or ones that also compress."""

    adamw: Callable[..., optax.GradientTransformation] = optax.adamw
    sgd: Callable[..., optax.GradientTransformation] = optax.sgd

    def adam(self, *arguments: Any, **options: Any) -> optax.GradientTransformation:
        """``optax.adam``, or AdamW without decay where that is another one."""
        if self.adamw is optax.adamw:
            return optax.adam(*arguments, **options)  # whose state has no place for a decay
        return self.adamw(*arguments, weight_decay=0.0, **options)


OPTAX = Optimizers()


def learner_optimizer(
    rule: Callable[..., optax.GradientTransformation],
    rate: Callable[..., optax.Schedule],
    learners: LearnersConfig,
    compression: CompressionConfig,
    *,
    num_steps: int,
    average: float = 0.0,
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """The optimizer of a run: one learner's optimizer chained with the learners' communication.

    Asynchronous learners communicate in their runtime instead, and share one global learning rate.

    Args:
        rule: builds one learner's optimizer, ``rule(rate)``; it calls ``rate()``, or
            ``rate(factor)`` for parameters with their own learning rate. Schemes that replace the
            optimizer call ``rule(rate, optimizers=...)``; it must then take its ``adamw``,
            ``adam`` and ``sgd`` from that argument, not from optax.
        rate: builds the schedule, ``rate(factor) -> schedule``.
        learners: their number and mixing algorithm.
        compression: of gradients or updates.
        num_steps: of the whole run.
        average: decay of a moving average of the weights, which is then evaluated; 0 keeps none.
        axis_name: the axis of learners; None for a single learner.

    Example:
        >>> from gossamer.core.learners_config import CompressionConfig, LearnersConfig
        >>> from gossamer.core.training.distribute import learner_optimizer
        >>> optimizer = learner_optimizer(
        ...     lambda rate: optax.adam(rate()), lambda factor=1.0: optax.constant_schedule(1e-3),
        ...     LearnersConfig(), CompressionConfig(), num_steps=100)
    """
    averaging = [moving_average(average)] if average else []
    if learners.asynchronous:
        pace = asynchronous.scale_by_progress(rate(), learners.number)
        unit_rate_rule = rule(lambda factor=1.0: factor)
        return asynchronous.guard(optax.chain(unit_rate_rule, pace, *averaging))
    if compression.adapts_optimizer:
        chain = _with_own_optimizers(rule, rate, compression, axis_name)
    else:
        chain = distribute(
            optax.with_extra_args_support(rule(rate)),
            learners,
            compression,
            num_steps=num_steps,
            axis_name=axis_name,
        )
    return optax.chain(chain, *averaging) if averaging else chain


def _with_own_optimizers(
    rule: Callable[..., optax.GradientTransformation],
    rate: Rate,
    config: CompressionConfig,
    axis_name: str | None,
) -> optax.GradientTransformationExtraArgs:
    """The optimizer of a rule, built from those of the scheme."""
    if "optimizers" not in inspect.signature(rule).parameters:
        raise TypeError(
            f"`rule` must have an argument `optimizers` for the scheme {config.scheme}, as in "
            "lambda rate, optimizers=optax: optimizers.adamw(rate())."
        )
    return optax.with_extra_args_support(rule(rate, optimizers=_optimizers(config, axis_name)))


def _optimizers(config: CompressionConfig, axis_name: str | None) -> Optimizers:
    """What a scheme puts in the place of AdamW and of SGD."""
    options: dict[str, Any] = {"rate": config.rate, "axis_name": axis_name}

    def refuse_sgd(*_: Any, **__: Any) -> NoReturn:
        raise ValueError(
            f"`compression.scheme` {config.scheme} replaces AdamW, but this run trains by SGD; "
            "choose the optimizer adamw, or the scheme sparse."
        )

    replacements = {"diloco": _diloco_at_rate, "muloco": muloco, "low_rank_adamw": low_rank_adamw}
    if adamw := replacements.get(config.scheme):
        return Optimizers(functools.partial(adamw, **options), refuse_sgd)
    options["compressor"] = low_rank.power_sgd() if config.scheme == "low_rank" else None
    options["dense"] = False if config.every_array else None
    return Optimizers(
        functools.partial(sparse_adamw, **options), functools.partial(sparse_sgd, **options)
    )


def _diloco_at_rate(
    *arguments: Any, rate: float, axis_name: str | None, **options: Any
) -> optax.GradientTransformation:
    """`diloco` for a compression ratio; dense Muon for a ratio of 1, or for a single learner."""
    if rate == 1 or axis_name is None:
        return muloco(*arguments, rate=1, axis_name=axis_name, **options)
    return diloco(*arguments, sync_every=count_local_steps(rate), axis_name=axis_name, **options)


def distribute(
    rule: optax.GradientTransformationExtraArgs,
    learners: LearnersConfig,
    compression: CompressionConfig,
    *,
    num_steps: int,
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Chains an optimizer with synchronous communication; see `learner_optimizer`."""
    if compression.adapts_optimizer:
        raise ValueError(
            f"`compression.scheme` {compression.scheme} changes the optimizer, and `rule` is built "
            "already; call `learner_optimizer`."
        )
    if learners.local_steps > 1:
        exchange = learners.build() if learners.algorithm == "dpsgd" else None
        return local_sgd.local_steps(
            rule,
            learners.local_steps,
            exchange or _mean(compression, num_steps // learners.local_steps, axis_name),
            learning_rate=learners.outer_learning_rate,
            momentum=learners.outer_momentum,
            axis_name=axis_name,
        )
    if learners.algorithm == "ssgd":
        mean = _mean(compression, num_steps, axis_name)
        links = (rule, mean) if compression.of == "updates" else (mean, rule)
        return optax.chain(*links)
    if learners.algorithm == "delay_by_one":
        return delayed_mean.delay_by_one(rule, learners.number, axis_name=axis_name)
    if compression.gossip_bits < 32:
        code = compressed_gossip.few_bits(compression.gossip_bits)
        mix = compressed_gossip.compressed_mix(learners.build(), code, axis_name=axis_name)
        return optax.chain(rule, mix)
    # Not `dpsgd`, which looks for bad gradients: `train_step` already skips those.
    return optax.chain(rule, gossip.mix(learners.build(), axis_name, learners.order or "atc"))


def _mean(
    config: CompressionConfig, num_steps: int, axis_name: str | None
) -> optax.GradientTransformation:
    """The mean over all learners, dense or compressed."""
    if config.scheme == "none":
        return gossip.all_reduce(axis_name)
    # Every other scheme is named after the listed function that builds its compressor.
    name = {"scalecom": "clt_k", "one_bit": "sign_compressor"}.get(config.scheme, config.scheme)
    return error_feedback.error_feedback(
        getattr(gradient_compression, name)(),
        config.rate,
        beta=config.beta,
        axis_name=axis_name,
        dense=False if config.every_array else None,
        warmup_steps=round(config.dense_steps * num_steps),
    )


def noisy_loss(loss: Loss, learners: LearnersConfig) -> Loss:
    """The loss of one learner at weights with noise, if the run asks for any (SSGD*)."""
    if learners.weight_noise:
        return weight_noise.perturb(loss, learners.weight_noise)
    return loss


def learner_step(
    loss: Loss,
    optimizer: optax.GradientTransformation,
    learners: LearnersConfig,
    compression: CompressionConfig,
    *,
    learning_rate: optax.Schedule,
    num_parts: int = 1,
    curvature: bool = True,
    statistics_decay: float | None = None,
    consensus_every: int = 1,
    global_messages: bool = True,
    varying_shapes: bool = False,
) -> Callable[..., Any]:
    """One learner's step, see `training.train_step`, with the configured diagnostics.

    `learning_rate` and `curvature` go to `landscape.diagnose`. Without `global_messages`, the
    diagnostics and the measurement of the consensus distance, once in `consensus_every` steps, are
    the only messages between all learners.
    """
    loss = noisy_loss(loss, learners)
    diagnostics, every = None, learners.diagnose_every
    if every and compression.scheme != "none":
        diagnostics = gradient_similarity.diagnose(compression.rate, every=every)
    elif every:
        diagnostics = landscape.diagnose(
            loss, learning_rate=learning_rate, every=every, curvature=curvature
        )
    step = loop.train_step(
        loss,
        optimizer,
        axis_name="learner",
        num_parts=num_parts,
        diagnostics=diagnostics,
        consensus_every=consensus_every,
        statistics_decay=statistics_decay,
        global_messages=global_messages,
        varying_shapes=varying_shapes,
    )
    if global_messages:
        return step
    advance = step.update if isinstance(step, SplitStep) else step

    def measured(state: Any, inputs: Any) -> tuple[Any, dict[str, Any]]:
        state, metrics = advance(state, inputs)
        return state, metrics | {
            "consensus_distance": sampled_consensus_distance(state, consensus_every, "learner")
        }

    return SplitStep(step.gradient, measured) if isinstance(step, SplitStep) else measured
