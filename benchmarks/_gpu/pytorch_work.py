# pyright: reportMissingImports=false
"""PyTorch's side of the GPU benchmark. Each row has a builder of its name.

The models run eagerly, with cuDNN's LSTM, TF32 matmuls as JAX has them, and the fused AdamW.
"""

import gc
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from . import rows as table
from .rows import ROWS, Case
from .work import Work, sample

_HAS_GPU = torch.cuda.is_available()
_DEVICE = "cuda" if _HAS_GPU else "cpu"
_GROUP = 128  # inputs that share a scale in the 4-bit kernel

# A function to time, and the results to check, by name.
Built = tuple[Callable[[], Any], dict[str, list[Any]]]


def prepare(case: Case) -> Work:
    """Builds a case on the GPU, or else on the CPU, and runs it once."""
    gc.collect()
    torch.cuda.empty_cache()
    torch.manual_seed(0)
    torch.backends.mkldnn.enabled = False  # pyright: ignore  # its LSTM lacks float16 on most CPUs
    precision = "ieee" if case.contender.reference is None else "tf32"
    torch.backends.cuda.matmul.fp32_precision = precision
    torch.backends.cudnn.rnn.fp32_precision = precision  # pyright: ignore
    sizes = ROWS[case.row].sizes[case.size]
    with torch.device(_DEVICE):  # not while it is timed, since this slows every operation
        step, results = BUILDERS[case.row](**sizes, **case.contender.options)
    samples = {name: sample(x.detach().float().cpu() for x in xs) for name, xs in results.items()}
    del results

    def run(calls: int) -> None:
        for _ in range(calls):
            step()
        if _HAS_GPU:
            torch.cuda.synchronize()

    figures = {}
    if _HAS_GPU:
        torch.cuda.reset_peak_memory_stats()
        run(1)
        figures["memory_gb"] = torch.cuda.max_memory_allocated() / 1e9
    return Work(run, lambda: _profile(run), samples, figures)


def _profile(run: Callable[[int], None]) -> list[tuple[str, float]]:
    kind = _DEVICE.upper()
    activities = [getattr(torch.profiler.ProfilerActivity, kind)]
    with torch.profiler.profile(activities=activities, acc_events=True) as profile:
        run(1)
    events = [x for x in profile.events() or () if x.device_type.name == kind]
    return [(x.name, x.time_range.elapsed_us() / 1e3) for x in events]


def rnnt(batch: int, frames: int, layers: int, width: int, dtype: str | None = None) -> Built:
    """The RNN-T of `gossamer_work.rnnt`, with torchaudio's loss."""
    between_layers, predictor_width = 0.2 if layers > 1 else 0.0, width * 6 // 5
    encoder = nn.LSTM(240, width, layers, dropout=between_layers, bidirectional=True)
    predictor = nn.LSTM(10, predictor_width)
    embedding, output = nn.Embedding(table.SYMBOLS, 10), nn.Linear(256, table.SYMBOLS)
    of_frames = nn.Sequential(nn.Dropout(0.2), nn.Linear(2 * width, 256))
    of_labels = nn.Sequential(nn.Dropout(0.2), nn.Linear(predictor_width, 256))
    features, length = torch.randn(frames, batch, 240), math.ceil(table.LABELS_PER_FRAME * frames)
    labels = torch.randint(1, table.SYMBOLS, (batch, length), dtype=torch.int32)

    def loss() -> Any:
        encoded = of_frames(encoder(features)[0]).transpose(0, 1).contiguous()
        predicted = predictor(embedding(functional.pad(labels, (1, 0)).T))[0]
        predicted = of_labels(predicted).transpose(0, 1).contiguous()
        logits = output(torch.tanh(encoded[:, :, None] * predicted[:, None]))
        return _sum_transducer_losses(logits.float(), labels) / batch

    return _train([encoder, predictor, embedding, output, of_frames, of_labels], loss, dtype)


def dblstm(
    batch: int, frames: int, layers: int, width: int, states: int, dtype: str | None = None
) -> Built:
    """The DBLSTM of `gossamer_work.dblstm`."""
    encoder = nn.LSTM(260, width, layers, bidirectional=True)
    head = nn.Sequential(nn.Linear(2 * width, 256), nn.Linear(256, states))
    features, targets = torch.randn(frames, batch, 260), torch.randint(states, (frames * batch,))

    def loss() -> Any:
        return functional.cross_entropy(head(encoder(features)[0]).flatten(0, 1), targets)

    return _train([encoder, head], loss, dtype)


def _train(parts: list[Any], loss: Callable[[], Any], dtype: str | None) -> Built:
    model = nn.ModuleList(parts)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    # Small gradients underflow in float16. A fixed scale spares the checks of a `GradScaler`.
    scale = 1024.0 if dtype == "float16" else 1.0

    def differentiate() -> Any:
        optimizer.zero_grad()
        with torch.autocast(_DEVICE, getattr(torch, dtype or "bfloat16"), dtype is not None):
            value = loss()
        (scale * value).backward()
        return value

    def step() -> None:
        differentiate()
        optimizer.step()

    # Masks of dropout may depend on the dtype, so the check has none. `eval` would do that too,
    # but cuDNN's LSTM then has no gradient.
    rates = [(x, "p", x.p) for x in model.modules() if isinstance(x, nn.Dropout)]
    rates += [(x, "dropout", x.dropout) for x in model.modules() if isinstance(x, nn.LSTM)]
    for module, name, _ in rates:
        setattr(module, name, 0.0)
    value = differentiate()
    gradients = [x.grad / scale for x in model.parameters() if x.grad is not None]
    for module, name, rate in rates:
        setattr(module, name, rate)
    step()  # creates the optimizer's state
    return step, {"loss": [value], "gradient": gradients}


def transducer_loss(**sizes: int) -> Built:
    """The joiner of `gossamer_work.transducer_loss`, with torchaudio's loss."""
    *arrays, labels = map(torch.tensor, table.draw_joiner_inputs(**sizes))
    weights, encoded, predicted = (x.requires_grad_() for x in arrays)

    def step() -> dict[str, list[Any]]:
        logits = torch.tanh(encoded[:, :, None] + predicted[:, None]) @ weights
        value = _sum_transducer_losses(logits, labels)
        names, gradients = ("weights", "encoded", "predicted"), torch.autograd.grad(value, arrays)
        return {"loss": [value]} | {name: [x] for name, x in zip(names, gradients, strict=True)}

    return step, step()


def _sum_transducer_losses(logits: Any, labels: Any) -> Any:
    import torchaudio

    batch, frames, prefixes, _ = logits.shape
    lengths = [labels.new_full((batch,), x) for x in (frames, prefixes - 1)]
    return torchaudio.functional.rnnt_loss(logits, labels, *lengths, blank=0, reduction="sum")


def ctc(**sizes: int) -> Built:
    """The CTC loss and its gradient, on logits with time first, as PyTorch wants them."""
    logits, labels = map(torch.tensor, table.draw_ctc_inputs(**sizes))
    logits, labels = logits.transpose(0, 1).contiguous().requires_grad_(), labels.long()
    lengths: Any = [[sizes[name]] * sizes["batch"] for name in ("frames", "labels")]

    def step() -> dict[str, list[Any]]:
        value = functional.ctc_loss(logits.log_softmax(-1), labels, *lengths, reduction="sum")
        (gradient,) = torch.autograd.grad(value, logits)
        return {"loss": [value], "logits": [gradient.transpose(0, 1)]}

    return step, step()


def matmul(width: int, hidden: int, layers: int, rows: int, dtype: str) -> Built:
    """The matmuls of `gossamer_work.matmul` in PyTorch's 4-bit kernel, replayed as a CUDA graph."""
    x = torch.randn(rows, width).to(torch.bfloat16 if dtype == "int4" else torch.float32)
    codes = [torch.randint(1, 16, shape) for shape in ((hidden, width), (width, hidden))]
    products = [_bind_matrix(matrix, dtype) for _ in range(layers) for matrix in codes]

    def step() -> Any:
        y = x
        for multiply in products:
            y = multiply(y)
        return y

    results = {"outputs": [step()]}
    if not _HAS_GPU:
        return step, results
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        step()
    return lambda _keeps_weights=step: graph.replay(), results


def _bind_matrix(codes: Any, dtype: str) -> Callable[[Any], Any]:
    """Returns the matmul with ``scale * (codes - 8)``, for `codes` ``[outputs, inputs]``."""
    outputs, inputs = codes.shape
    scales_and_zeros = torch.zeros(inputs // _GROUP, outputs, 2, dtype=torch.bfloat16)
    scales_and_zeros[..., 0] = 0.23 * inputs**-0.5  # which keeps the magnitude of the rows
    if dtype != "int4":
        scale = scales_and_zeros[0, 0, 0].float()
        return lambda x: x @ (scale * (codes - 8)).T
    if not _HAS_GPU:
        packed = torch._convert_weight_to_int4pack_for_cpu(codes.int(), 1)
        return lambda x: torch._weight_int4pack_mm_for_cpu(x, packed, _GROUP, scales_and_zeros)
    pairs = (codes[:, ::2] << 4 | codes[:, 1::2]).to(torch.uint8)
    packed = torch._convert_weight_to_int4pack(pairs, 8)
    return lambda x: torch._weight_int4pack_mm(x, packed, _GROUP, scales_and_zeros)


BUILDERS: dict[str, Callable[..., Built]] = {
    build.__name__: build for build in (rnnt, dblstm, transducer_loss, ctc, matmul)
}
