"""Post-training quantization of an image classifier, the work of ``gossamer quantize RUN``."""

import itertools
from pathlib import Path
from typing import Any

import numpy as np

from ..core.files import whole_file
from ..core.quantization.pretrained.post_training import quantize_pretrained
from . import classifier, image_data, prediction, run_data
from .classifier import Classifier
from .image_files import images

_MOST_IMAGES = 96  # as for the image models of the hub
_ROWS = 4  # of a batch
_BYTES_AROUND_NAME = 10  # a comma, a blank and two quotes, in JSON within JSON within JSON


def quantize_run(run: Path, samples: Path | None, output: Path, **options: Any) -> list[str]:
    """Writes a trained classifier in few bits, into a file that `classifier.load` opens.

    Args:
        run: the run folder, or its classifier's file.
        samples: a folder of typical images; by default the run's training images.
        output: a .safetensors file.
        **options: of `quantize_pretrained`.

    Returns:
        Lines for the user: the size, the divergence from float, and how to score the file.
    """
    original = classifier.find_file(run)
    if output.suffix.lower() != ".safetensors":
        raise ValueError(f"{output}: for an image classifier, `--output` must end in .safetensors.")
    if output.resolve() == original.resolve():
        raise ValueError(f"{output}: is a file of the model itself; give another `--output`.")
    whole_file.check_folder(output)
    model, in_run = classifier.load_with_run(original)
    if model.config.network.quantize or classifier.is_rounded(model):
        raise ValueError(f"{run}: is quantized already; use it as it is, or give a run in float.")

    batches = _read_batches(model, in_run, samples)
    if options.get("max_bytes") is not None:  # The file also lists the held-out images.
        held_out, groups = model.config.data.held_out, model.config.data.groups
        listed = itertools.chain(held_out or (), *(groups or ()))
        options["max_bytes"] -= sum(len(name) + _BYTES_AROUND_NAME for name in listed)
    small = quantize_pretrained(model.network.apply, model.variables, batches, **options)
    classifier.save(output, model._replace(variables=small.params))
    size, report = output.stat().st_size, small.report
    return [
        f"{output}: {size / 1e6:,.1f} MB; in float {report.float_bytes / 1e6:,.1f} MB",
        f"divergence from float on held-out samples: {report.divergence:.3g} nats",
        f"made from {original} with {_ROWS * len(batches)} images; `gossamer evaluate` scores it",
    ]


def _read_batches(model: Classifier, file: Path, samples: Path | None) -> list[np.ndarray]:
    """Reads inputs ``[rows, size, size, channels]``, of images in a fixed random order."""
    if samples is None:
        train = _open_training_images(model, file)
        pixels = map(train.read, _choose(len(train)))
    elif samples.is_dir():
        files = prediction.expand_folders([samples])
        rules, bits = model.config.data.image_rules, model.config.data.pixel_bits
        chosen = (images.read(files[i], rules, bits) for i in _choose(len(files)))
        pixels = (images.to_pixels(image, len(model.scale.mean)) for image in chosen)
    else:
        raise ValueError(f"{samples}: the samples of this model must be a folder of images.")
    inputs = [classifier.prepare(model, image) for image in pixels]
    if len(inputs) < 2 * _ROWS:
        raise ValueError(f"{len(inputs)} images are too few; give some dozens by `--samples`.")
    starts = range(0, len(inputs) - _ROWS + 1, _ROWS)  # whole batches only
    return [np.stack(inputs[start : start + _ROWS]) for start in starts]


def _open_training_images(model: Classifier, file: Path) -> image_data.Images:
    try:
        return run_data.open_own(model.config.data, file).train
    except ValueError as error:
        raise ValueError(f"{error} Or give a folder of images by `--samples`.") from None


def _choose(total: int) -> list[int]:
    return np.random.default_rng(0).permutation(total)[:_MOST_IMAGES].tolist()
