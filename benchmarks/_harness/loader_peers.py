"""The loaders of lhotse and torchvision, as a program for any Python that has them.

Each line of input is a JSON list: the name of a function here, and its arguments. Its result is
one line of JSON. The loaders run in the calling thread, so no worker's messages count against them.
"""

import functools
import importlib.metadata
import itertools
import json
import sys
import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lhotse  # pyright: ignore[reportMissingImports]
import torch  # pyright: ignore[reportMissingImports]
import torchvision  # pyright: ignore[reportMissingImports]
from torchvision.transforms import v2  # pyright: ignore[reportMissingImports]

_SCALE = {"mean": (0.485, 0.456, 0.406), "std": (0.229, 0.224, 0.225)}


def versions() -> dict[str, str]:
    return {name: importlib.metadata.version(name) for name in ("lhotse", "torch", "torchvision")}


def audio_rate(folder: str, batch_seconds: float, num_batches: int) -> float:
    """Returns the seconds of perturbed speech that are collated per CPU second."""
    batches = _open_audio(folder, batch_seconds)
    start, seconds = time.process_time(), 0.0
    for cuts in itertools.islice(batches, num_batches):
        lhotse.dataset.collation.collate_audio(cuts)
        seconds += sum(cut.duration for cut in cuts)
    return seconds / (time.process_time() - start)


def plan_epoch(seconds: list[float], batch_seconds: float) -> list[list[int]]:
    """Returns the rows of each batch of an epoch, by lhotse's default sampler."""
    cuts = lhotse.CutSet([lhotse.MonoCut(str(i), 0, x, 0) for i, x in enumerate(seconds)])
    return [[int(cut.id) for cut in batch] for batch in _make_sampler(cuts, batch_seconds)]


def photograph_rate(folder: str, path: str, batch_size: int, num_batches: int) -> float:
    """Returns randomly cropped and mirrored photographs per CPU second."""
    batches = _open_photographs(folder, path, batch_size)
    start = time.process_time()
    count = sum(len(images) for images, _ in itertools.islice(batches, num_batches))
    return count / (time.process_time() - start)


def _make_sampler(cuts: Any, batch_seconds: float) -> Any:
    return lhotse.dataset.DynamicBucketingSampler(cuts, max_duration=batch_seconds, shuffle=True)


@functools.cache
def _open_audio(folder: str, batch_seconds: float) -> Iterator[Any]:
    files = sorted(Path(folder).glob("*.flac"))
    cuts = lhotse.CutSet([lhotse.Recording.from_file(file).to_cut() for file in files])
    speeds = cuts + cuts.perturb_speed(0.9) + cuts.perturb_speed(1.1)  # as Kaldi and icefall do
    return _repeat(_make_sampler(speeds.to_eager().shuffle(), batch_seconds))


@functools.cache
def _open_photographs(folder: str, path: str, batch_size: int) -> Iterator[Any]:
    """`path` is "pillow", as in PyTorch's ImageNet example, or "float" or "uint8", on tensors."""
    classic = torchvision.transforms
    steps = [v2.RandomResizedCrop(224), v2.RandomHorizontalFlip()]
    options = {"loader": functools.partial(torchvision.io.decode_image, mode="RGB")}
    if path == "float":
        steps += [v2.ToDtype(torch.float32, scale=True), v2.Normalize(**_SCALE)]
    elif path == "pillow":
        steps = [classic.RandomResizedCrop(224), classic.RandomHorizontalFlip()]
        steps, options = [*steps, classic.ToTensor(), classic.Normalize(**_SCALE)], {}
    images = torchvision.datasets.ImageFolder(folder, classic.Compose(steps), **options)
    return _repeat(torch.utils.data.DataLoader(images, batch_size, shuffle=True, drop_last=True))


def _repeat(epoch: Any) -> Iterator[Any]:
    while True:
        yield from epoch


if __name__ == "__main__":
    torch.set_num_threads(1)  # as in a worker of a DataLoader
    warnings.filterwarnings("ignore", ".*eagerly read CutSet")  # It spares lhotse the parsing.
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(globals()[name](*arguments)), flush=True)
