"""What a run trains of Parakeet: adapters on the encoder's upper blocks, predictor and joiner.

The loss of a batch is that of the transducer for each token and each text's end,

    L = - sum_b log P(y_b | x_b) / sum_b (|y_b| + 1),

where x is the output of the `frozen_part`. The regularizers of `perturbation` change the targets y
and the predictor's inputs.
"""

import dataclasses
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial

from .....core.quantization import deployed
from .....core.training.step import Loss
from ....config.run import SpeechConfig
from ....recognizers.parakeet import network as parakeet
from ....training.perturbation import Batch, TokenLogits, noisy_prefixes, smoothed_targets
from ....training.sparse_loss import sparse_transducer_loss
from .. import adapters
from ..adapters import Params

_FROZEN = re.compile(r"encoder\.(subsampling|layers\.(?P<block>\d+))\..*")
# Neither the keys of distances nor the LSTM's recurrence, which would have to leave four bits.
_ADAPTED = re.compile(
    r".*(linear\d|\.[qkvo]_proj|pointwise_conv\d|projector|joint\.head)\.weight|.*weight_ih_l\d+"
)


@dataclasses.dataclass(frozen=True, eq=False)
class TrainedPart:
    """The quantized weights from which adapters start, and the loss as a function of adapters."""

    base: Params  # named as in a model that has only the upper blocks
    first_block: int  # the number that the lowest of them has in the whole model
    blank: int
    durations: tuple[int, ...] | None

    @property
    def sum_losses(self) -> Partial:
        """``(table, variables, batch, inputs)`` to each row's loss, and its tokens with its end.

        `inputs` are the labels that the predictor is fed, which label noise may have changed;
        `table` maps labels to Parakeet's tokens.
        """
        return Partial(self._sum_losses, self.base)

    def loss_function(
        self, table: np.ndarray, config: SpeechConfig, token_logits: TokenLogits | None
    ) -> Loss:
        """Builds ``loss(variables, batch, key)`` of one learner, with the run's label noise."""

        def loss(
            sum_losses: Partial, variables: Any, batch: Batch, key: jax.Array
        ) -> tuple[jax.Array, Batch]:
            target_key, prefix_key = jax.random.split(key)
            batch = smoothed_targets(config, batch, target_key)
            inputs = noisy_prefixes(config, batch, prefix_key, len(table), token_logits)
            losses, counts = sum_losses(table, variables, batch, inputs)
            return losses.sum() / counts.sum(), {}

        return Partial(loss, self.sum_losses)

    def _sum_losses(
        self, base: Params, table: np.ndarray, variables: Any, batch: Batch, inputs: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        # Behind the barrier, XLA does not unpack constant codes while it compiles.
        base = jax.lax.optimization_barrier(base)
        # Adapters are named as in the whole model; the blocks of `base` count from 0.
        params = base | _renumber(variables["params"], -self.first_block)
        tokens = jnp.asarray(table)
        encoded = deployed(_encode)(params, batch["frames"], batch["paddings"] == 0)
        prefixes = jnp.concatenate([batch["prefix"], tokens[inputs]], axis=1)  # [batch, U + 1]
        losses = sparse_transducer_loss(
            self._join,
            _select(variables["params"], "joint."),
            encoded,
            deployed(_predict)(_select(params, "decoder."), prefixes),
            batch["paddings"],
            tokens[batch["labels"]],
            batch["label_paddings"],
            self.blank,
            durations=self.durations,
        )
        return losses, 1 + jnp.sum(1 - batch["label_paddings"], axis=1)

    def _join(self, factors: Params, encoded: jax.Array, predicted: jax.Array) -> jax.Array:
        base = jax.lax.optimization_barrier(_select(self.base, "joint."))
        return deployed(parakeet.join)(base | factors, encoded, predicted)


def split_off(
    params: Params, first_block: int, blank: int, durations: tuple[int, ...] | None
) -> TrainedPart:
    """Returns the part of a whole model's parameters that begins with a block."""
    base = _renumber(_from_block(params, first_block), -first_block)
    return TrainedPart(jax.device_put(base), first_block, blank, durations)


def draw_adapters(params: Params, first_block: int, rank: int, seed: int) -> Params:
    """Draws the first adapters of that part, named as in the whole model."""
    names = filter(_ADAPTED.fullmatch, _from_block(params, first_block))
    return adapters.draw(params, names, rank, seed)


def _from_block(params: Params, first_block: int) -> Params:
    def is_frozen(name: str) -> bool:
        match = _FROZEN.fullmatch(name)
        # The subsampling has no number, and counts as block -1.
        return match is not None and int(match["block"] or -1) < first_block

    return {name: x for name, x in params.items() if not is_frozen(name)}


def _renumber(params: Params, shift: int) -> Params:
    def renumber(name: str) -> str:
        return re.sub(r"(?<=^encoder\.layers\.)\d+", lambda old: f"{int(old[0]) + shift}", name)

    return {renumber(name): x for name, x in params.items()}


def _select(params: Params, prefix: str) -> Params:
    return {name: x for name, x in params.items() if name.startswith(prefix)}


def _encode(params: Params, x: jax.Array, valid: jax.Array) -> jax.Array:
    for block in parakeet.split_blocks(params):
        x = parakeet.apply_block(block, x, valid, parakeet.encode_distances(block, x.shape[1]))
    return parakeet.project(params, x)


def _predict(params: Params, tokens: jax.Array) -> jax.Array:
    return parakeet.predict(params, tokens, parakeet.initial_state(params, len(tokens)))[0]
