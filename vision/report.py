"""The page of a run: its accuracy, the classes that it confuses, and its worst mistakes."""

import io
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from PIL import Image, ImageOps
from scipy import special

from ..core.files import page, whole_file
from ..core.guards.texts import one_line
from .classifier import Classifier
from .data import ImageData

_MATRIX_CLASSES = 25  # A larger matrix cannot be read.
_LISTED = 10  # confusions
_SHOWN = 24  # mistakes
_THUMBNAIL = 192  # pixels


def write(
    path: Path, model: Classifier, data: ImageData, logits: np.ndarray, result: Mapping[str, Any]
) -> None:
    """Writes the page, from the `logits` ``[images, classes]`` of the test images.

    `result` has the contents of result.json.
    """
    network, names = model.config.network, [one_line(name) for name in data.class_names]
    sections = [page.section("No predictions", page.lead("The training diverged."))]
    if np.isfinite(logits).all():
        sections = [
            _show_confusions(names, data.test.labels, logits.argmax(-1)),
            _show_mistakes(names, data, logits),
        ]
    percents = (100 * result[key] for key in ("accuracy", "accuracy_low", "accuracy_high"))
    text = page.render(
        *sections,
        title=one_line(data.name),
        topic="image classifier",
        heading=one_line(data.name),
        verdict=page.markup(
            "<strong>{1:.1f}%</strong> of {0:,} held-out images get the right label "
            "(95% interval: {2:.1f} to {3:.1f}%).",
            len(logits),
            *percents,
        ),
        overview=page.facts(
            {
                "Network": ", ".join(filter(None, [network.name, network.quantize])),
                "Started from": one_line(network.pretrained or "random weights"),
                "Trained on": f"{len(data.train):,} images of {len(names):,} classes",
                "File": f"{result['bytes'] / 1e6:.1f} MB",
            }
        ),
        footer=page.command_line(one_line(f"gossamer evaluate {path.parent}")),
        style=Path(__file__).with_name("report.css"),
    )
    whole_file.write_text(path, text)


def _show_confusions(names: Sequence[str], labels: np.ndarray, guesses: np.ndarray) -> page.Markup:
    """Shows the confusion matrix, and lists its largest entries off the diagonal."""
    counts = Counter(zip(labels.tolist(), guesses.tolist(), strict=True))
    confusions = [(pair, count) for pair, count in counts.most_common() if pair[0] != pair[1]]
    sizes = np.bincount(labels)
    rows = [
        [names[label], names[guess], str(count), f"{100 * count / sizes[label]:.0f}%"]
        for (label, guess), count in confusions[:_LISTED]
    ]
    parts = []
    if len(names) <= _MATRIX_CLASSES:
        parts.append(page.image(page.to_png(_draw_matrix(names, counts)), "The confusion matrix"))
    if rows:
        parts.append(page.table(["class", "taken for", "images", "of the class"], rows))
    lead = page.lead("How many held-out images of each class got which label.")
    return page.section("Confusions", lead, parts)


def _draw_matrix(names: Sequence[str], counts: Mapping[tuple[int, int], int]) -> Figure:
    """Draws the confusion matrix; its colors are shares of each true class."""
    matrix = np.zeros((len(names), len(names)))
    for pair, count in counts.items():
        matrix[pair] = count
    shares = matrix / np.maximum(matrix.sum(1, keepdims=True), 1)
    figure = Figure(figsize=(9, 2 + 0.3 * len(names)), layout="constrained")
    axis = figure.subplots()
    axis.imshow(shares, cmap="Blues", vmin=0, vmax=1, aspect="auto")
    for (label, guess), count in counts.items():
        color = "white" if shares[label, guess] > 0.5 else "black"
        axis.text(guess, label, str(count), ha="center", va="center", color=color, fontsize=9)
    # Matplotlib's font lacks many scripts, so such names are numbered, in the order of the folders.
    ticks = [x[:24] if max(x) < "\u0250" else f"class {i + 1}" for i, x in enumerate(names)]
    slanted = {"rotation": 35, "ha": "right", "rotation_mode": "anchor"}
    axis.set_xticks(range(len(names)), ticks, parse_math=False, **slanted)
    axis.set_yticks(range(len(names)), ticks, parse_math=False)
    axis.set(xlabel="predicted", ylabel="true class")
    return figure


def _show_mistakes(names: Sequence[str], data: ImageData, logits: np.ndarray) -> page.Markup:
    """Shows the mistaken images whose own class got the least probability."""
    test, guesses = data.test, logits.argmax(-1)
    log_probabilities = special.log_softmax(logits, axis=-1)
    order = np.argsort(log_probabilities[np.arange(len(test)), test.labels], kind="stable")
    worst = [int(i) for i in order if guesses[i] != test.labels[i]][:_SHOWN]
    if not worst:
        return page.section("The worst images", page.lead("No held-out image is mistaken."))
    cards = [
        page.markup(
            '<figure><img src="{0}" alt="{1}"><figcaption><strong>{1}</strong>, taken for {2} '
            "({3:.0%})<small>{4}</small></figcaption></figure>\n",
            _make_thumbnail(test.read(i)),
            names[test.labels[i]],
            names[guesses[i]],
            float(np.exp(log_probabilities[i].max())),
            one_line(Path(*test.paths[i].parts[-2:])) if test.paths else f"test image {i}",
        )
        for i in worst
    ]
    lead = "The mistakes whose own class got the least probability. Look here for wrong labels."
    gallery = page.markup('<div class="mistakes">{}</div>', cards)
    return page.section("The worst images", page.lead(lead), gallery)


def _make_thumbnail(pixels: np.ndarray) -> str:
    """Makes the data URL of a whole image in a square."""
    image = Image.fromarray(pixels[..., 0] if pixels.shape[-1] == 1 else pixels)
    content = io.BytesIO()
    ImageOps.pad(image, (_THUMBNAIL, _THUMBNAIL), color="white").save(content, "JPEG", quality=85)
    return page.to_url(content.getvalue(), "image/jpeg")
