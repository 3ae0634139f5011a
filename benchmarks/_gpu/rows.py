"""What the GPU benchmark compares: its rows, their sizes, and the contenders of each."""

import dataclasses
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

SIZES = "large", "small", "tiny"  # "tiny" only shows that a row works
FRAME_SECONDS = 0.02
SYMBOLS = 46  # the papers' characters, with the blank
LABELS_PER_FRAME = 0.3

# Bounds on the relative distance from the reference. Unrelated results differ by 1 or more.
TF32 = 0.01  # a GPU's default matmul of float32 keeps 11 bits of each operand
HALF = 0.1  # bfloat16 keeps 8 bits, in each of a few dozen successive matmuls
FOUR_BITS = 0.7  # each 4-bit matrix is off by a tenth, forward and backward
CHOICES = 0.3  # a last bit can decide a hypothesis, or an entry to send


@dataclasses.dataclass(frozen=True)
class Contender:
    """One way to do a row's work."""

    name: str
    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)  # of the row's builder
    # The contender whose results it must match. A reference has none: it runs with exact float32
    # matmuls, and is not timed.
    reference: str | None = "reference"
    tolerance: float = TF32
    packages: tuple[str, ...] = ()  # without which it is left out


class Comparison(NamedTuple):
    """A line of the table. The times of several contenders on one side are added."""

    title: str
    ours: tuple[str, ...]
    baseline_title: str
    baseline: tuple[str, ...]  # empty for the duration of the audio


@dataclasses.dataclass(frozen=True)
class Row:
    """A kind of work, built by the functions of its name in `gossamer_work` and `pytorch_work`."""

    title: str
    sizes: Mapping[str, Mapping[str, int]]
    contenders: tuple[Contender, ...]
    comparisons: tuple[Comparison, ...]
    compiles_long: bool = False  # then each of our contenders gets a process of its own
    is_countable: bool = True  # not if the data decide how long its loops run


_TORCH, _TORCHAUDIO = ("torch",), ("torch", "torchaudio")


def _training_row(title: str, sizes: Mapping[str, Any], packages: tuple[str, ...]) -> Row:
    """A step of AdamW for an LSTM model."""
    contenders = (
        Contender("reference", reference=None),
        Contender("quantize", {"quantized": True}, tolerance=FOUR_BITS),
        Contender("float32"),
        Contender("bfloat16", {"dtype": "bfloat16"}, tolerance=HALF),
        Contender("PyTorch reference", reference=None, packages=packages),
        Contender("PyTorch float32", {}, "PyTorch reference", TF32, packages),
        Contender("PyTorch bfloat16", {"dtype": "bfloat16"}, "PyTorch reference", HALF, packages),
        Contender("PyTorch float16", {"dtype": "float16"}, "PyTorch reference", HALF, packages),
    )
    comparisons = (
        Comparison("float32", ("float32",), "PyTorch, float32", ("PyTorch float32",)),
        Comparison("bfloat16", ("bfloat16",), "PyTorch, bfloat16", ("PyTorch bfloat16",)),
        Comparison("bfloat16", ("bfloat16",), "PyTorch, float16", ("PyTorch float16",)),
        Comparison("`quantize`", ("quantize",), "float32", ("float32",)),
    )
    return Row(title, sizes, contenders, comparisons, compiles_long=True)


def _loss_row(title: str, sizes: Mapping[str, Any], peer: str, packages: tuple[str, ...]) -> Row:
    """A loss and its gradient. The peer gets the same inputs, so both have one reference."""
    contenders = (
        Contender("reference", {"plain": True}, reference=None),
        Contender("float32"),
        Contender(peer, packages=packages),
    )
    return Row(title, sizes, contenders, (Comparison("", ("float32",), peer, (peer,)),))


def _gpt_row() -> Row:
    sizes = {
        "large": {"batch": 16, "length": 1024, "width": 1024, "layers": 8, "vocabulary": 32_768},
        "small": {"batch": 8, "length": 512, "width": 512, "layers": 4, "vocabulary": 8192},
        "tiny": {"batch": 2, "length": 8, "width": 64, "layers": 1, "vocabulary": 64},
    }
    three, in_float32 = {"method": "three transforms"}, {"dtype": "float32"}
    contenders = (
        Contender("reference", in_float32, reference=None),
        Contender("quantize", {"method": "quantize"}, tolerance=FOUR_BITS),
        Contender("transforms reference", three | in_float32, reference=None),
        Contender("three transforms", three, "transforms reference", CHOICES),
        Contender("bfloat16", tolerance=HALF),
        Contender("qwix", {"method": "qwix"}, tolerance=FOUR_BITS, packages=("qwix",)),
    )
    comparisons = (
        Comparison("`quantize`", ("quantize",), "bfloat16", ("bfloat16",)),
        Comparison("`quantize`", ("quantize",), "qwix, W4A8", ("qwix",)),
        Comparison("three transforms", ("three transforms",), "AdamW", ("bfloat16",)),
    )
    return Row("GPT step", sizes, contenders, comparisons, compiles_long=True)


def _search_row() -> Row:
    sizes = {
        "large": {"batch": 64, "frames": 250},
        "small": {"batch": 1, "frames": 250},
        "tiny": {"batch": 2, "frames": 6, "width": 8},
    }
    contenders = []
    for part in "fusion", "beam", "greedy", "encoder":
        reference, tolerance = f"{part} reference", TF32 if part == "encoder" else CHOICES
        contenders += [
            Contender(reference, {"part": part}, reference=None),
            Contender(part, {"part": part}, reference, tolerance),
        ]
    comparisons = (
        Comparison("beam 16, two language models", ("encoder", "fusion"), "real time", ()),
        Comparison("beam 16", ("encoder", "beam"), "greedy", ("encoder", "greedy")),
    )
    return Row(
        "decoding", sizes, tuple(contenders), comparisons, compiles_long=True, is_countable=False
    )


def _matmul_row() -> Row:
    # Together the matrices exceed a GPU's cache, and the launch of the program counts little.
    sizes = {
        "large": {"width": 4096, "hidden": 14_336, "layers": 16},
        "small": {"width": 2048, "hidden": 5632, "layers": 16},
        "tiny": {"width": 128, "hidden": 128, "layers": 1},
    }
    contenders, comparisons = [], []
    for rows in 1, 16, 32:
        batch = {"rows": rows}
        exact, ours, half, their_exact, theirs = (
            f"{name}, batch {rows}"
            for name in ("reference", "4-bit", "bfloat16", "PyTorch reference", "PyTorch 4-bit")
        )
        contenders += [
            Contender(exact, batch | {"dtype": "float32"}, reference=None),
            # The references have the dequantized weights, so only activations are rounded.
            Contender(ours, batch | {"dtype": "int4"}, exact, HALF),
            Contender(half, batch | {"dtype": "bfloat16"}, exact, HALF),
            Contender(their_exact, batch | {"dtype": "float32"}, None, packages=_TORCH),
            Contender(theirs, batch | {"dtype": "int4"}, their_exact, HALF, _TORCH),
        ]
        comparisons += [
            Comparison(f"batch {rows}", (ours,), "bfloat16", (half,)),
            Comparison(f"batch {rows}", (ours,), "PyTorch, int4", (theirs,)),
        ]
    return Row("4-bit matmuls", sizes, tuple(contenders), tuple(comparisons))


ROWS = {
    "rnnt": _training_row(
        "RNN-T step",
        {
            "large": {"batch": 64, "frames": 210, "layers": 6, "width": 640},
            "small": {"batch": 16, "frames": 500, "layers": 3, "width": 320},
            "tiny": {"batch": 2, "frames": 4, "layers": 1, "width": 32},
        },
        _TORCHAUDIO,
    ),
    "dblstm": _training_row(
        "DBLSTM step",
        {
            "large": {"batch": 256, "frames": 21, "layers": 6, "width": 512, "states": 32_000},
            "small": {"batch": 32, "frames": 100, "layers": 3, "width": 192, "states": 2000},
            "tiny": {"batch": 2, "frames": 4, "layers": 1, "width": 32, "states": 8},
        },
        _TORCH,
    ),
    "gpt": _gpt_row(),
    "search": _search_row(),
    "matmul": _matmul_row(),
    "transducer_loss": _loss_row(
        "transducer loss with joiner",
        {
            "large": {"batch": 32, "frames": 400, "labels": 90, "symbols": 500, "width": 512},
            "small": {"batch": 64, "frames": 210, "labels": 63, "symbols": 46, "width": 256},
            "tiny": {"batch": 2, "frames": 6, "labels": 3, "symbols": 5, "width": 8},
        },
        "torchaudio",
        _TORCHAUDIO,
    ),
    "ctc": _loss_row(
        "CTC loss",
        {
            "large": {"batch": 64, "frames": 400, "labels": 90, "symbols": 1024},
            "small": {"batch": 32, "frames": 600, "labels": 150, "symbols": 46},
            "tiny": {"batch": 2, "frames": 8, "labels": 3, "symbols": 5},
        },
        "PyTorch",
        _TORCH,
    ),
}


class Case(NamedTuple):
    """One contender of a row, at one size."""

    row: str
    size: str
    contender: Contender

    @property
    def key(self) -> str:
        """Its name in the results."""
        return key_of(self.row, self.size, self.contender.name)


def key_of(row: str, size: str, contender: str | None) -> str:
    """The name of a case in the results."""
    return f"{row}/{size}/{contender}"


def draw_joiner_inputs(
    batch: int, frames: int, labels: int, symbols: int, width: int
) -> tuple[np.ndarray, ...]:
    """The output weights, the encoder's and the predictor's vectors, and the labels."""
    random = np.random.default_rng(0)
    return (
        random.standard_normal((width, symbols), np.float32) / np.float32(width**0.5),
        random.standard_normal((batch, frames, width), np.float32),
        random.standard_normal((batch, labels + 1, width), np.float32),
        random.integers(1, symbols, (batch, labels), np.int32),
    )


def draw_ctc_inputs(batch: int, frames: int, labels: int, symbols: int) -> tuple[np.ndarray, ...]:
    """The logits and the labels."""
    random = np.random.default_rng(0)
    logits = random.standard_normal((batch, frames, symbols), np.float32)
    return logits, random.integers(1, symbols, (batch, labels), np.int32)
