"""All checks, in the order in which they run."""

from collections.abc import Sequence
from functools import partial

import optax

from ...core.gossip import gossip, topology
from ...core.gradient_compression import diloco, low_rank_adamw, muloco, scalecom, sparse_adamw
from ...core.gradient_compression.error_feedback import error_feedback
from ...core.gradient_compression.sparsification import local_top_k
from . import exchanges, fields, four_bits, networks
from .check import Check
from .exchanges import LEARNING_RATE

# Each is at least twice the distance on a CPU that imitates a TPU's products and takes a GPU's
# branches (tests/cli/_devices/stand_ins.py). No real accelerator has confirmed them.
_TRAINING = 0.03  # networks at the default precision, in which rounding makes choices
_FULL_PRECISION = 0.005  # float32 in another order, with other approximations of exp and log

_ADAMW = optax.adamw(LEARNING_RATE)


def _on_nodes(optimizer: exchanges.Optimizer) -> Check:
    return Check(partial(exchanges.train_on_nodes, optimizer), _TRAINING, "dense AdamW")


def _simulated(optimizer: exchanges.Optimizer) -> Check:
    return Check(partial(exchanges.train_simulated_learners, optimizer), _TRAINING, "dense AdamW")


def _quantized(model: object, leading: tuple[int, ...], dtype: str = "float32") -> Check:
    return Check(partial(four_bits.train_and_pack, model, leading), _TRAINING, dtype)


def _packed(rows: int) -> Check:
    return Check(partial(four_bits.multiply_packed, rows), _FULL_PRECISION, "16 bits")


def _gossip(num_learners: int) -> optax.GradientTransformation:
    return gossip.dpsgd(_ADAMW, topology.ring(num_learners))


OF_THE_README = {
    "muloco": _on_nodes(lambda _: muloco(LEARNING_RATE)),
    "diloco": _on_nodes(lambda _: diloco(LEARNING_RATE)),
    "sparse_adamw": _on_nodes(lambda _: sparse_adamw(LEARNING_RATE, rate=100)),
    "dpsgd": _on_nodes(_gossip),
    "quantize": _quantized(networks.Perceptron(), (256,)),
    "straight_through": Check(four_bits.train_straight_through, _TRAINING, "float32"),
    "quantize_pretrained": Check(four_bits.round_pretrained, _TRAINING, "float32"),
}
CHECKS = OF_THE_README | {
    "low_rank_adamw": _on_nodes(lambda _: low_rank_adamw(LEARNING_RATE)),
    "ring_of_four": _simulated(_gossip),
    "scalecom_of_four": _simulated(lambda _: optax.chain(scalecom(100), optax.sgd(0.1))),
    "local_top_k_of_four": _simulated(
        lambda _: optax.chain(error_feedback(local_top_k(), 100), optax.sgd(0.1))
    ),
    "three_transforms": Check(exchanges.train_as_the_tour, _TRAINING, "local AdamW"),
    "attention": _quantized(networks.Attention(), (16, 16), "bfloat16"),
    "convolution": _quantized(networks.convolution(), (4, 8, 8)),
    "quantized_lstm": _quantized(networks.Recurrent(), (16, 24)),
    "exact_sums": Check(four_bits.multiply_codes, 0.0, "float32"),
    "transducer_loss": Check(fields.differentiate_transducer, _FULL_PRECISION, "cross-entropy"),
    "ctc_loss": Check(fields.differentiate_ctc, _FULL_PRECISION, "optax"),
    "lstm": Check(partial(fields.differentiate_lstm, None), _TRAINING),
    "lstm_int4_bac": Check(partial(fields.differentiate_lstm, "int4_bac"), _TRAINING),
    "beam_search": Check(fields.search_beam, _FULL_PRECISION),
    "exciton": Check(fields.solve_exciton, _FULL_PRECISION),
    "spins": Check(fields.sweep_spins, _FULL_PRECISION),
    # Last, since a fault in a Pallas kernel can leave the device unusable for this process.
    "packed_128_rows": _packed(128),
    "packed_1_row": _packed(1),
    "packed_64_rows": _packed(64),
}


def choose(names: Sequence[str]) -> dict[str, Check]:
    """Returns the named checks; all if none is named."""
    if unknown := [name for name in names if name not in CHECKS]:
        raise ValueError(f"no check {unknown[0]!r}; choose from {', '.join(CHECKS)}.")
    return {name: CHECKS[name] for name in names or CHECKS}
