"""The page of a run: its accuracy, the classes that it confuses, and its worst mistakes."""

import io
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageOps
from scipy import special

from ..core.files import page, whole_file
from ..core.guards.texts import one_line
from . import run_data
from .classifier import Classifier
from .image_data import ImageData

_MATRIX_CLASSES = 25  # A larger matrix cannot be read.
_FULL_SHADE = 0.7  # opacity of a cell with a whole class; its number stays legible in both themes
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
            _show_classes(data, logits.argmax(-1)),
        ]
    if caveats := result.get("warnings"):
        listed = page.bullets(map(page.with_code, caveats))
        sections.insert(0, page.section("How far the accuracy holds", listed))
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
                "Started from": _shorten(network.pretrained or "random weights"),
                "Trained on": f"{len(data.train):,} images of {len(names):,} classes",
                "File": f"{result['bytes'] / 1e6:.1f} MB",
            }
        ),
        footer=page.command_line(f"gossamer evaluate {_shorten(path.parent)}"),
        style=Path(__file__).with_name("report.css"),
    )
    whole_file.write_text(path, text)


def _shorten(path: str | Path) -> str:
    """Keeps only the last name of an absolute path, since a report may be passed on."""
    return one_line(Path(path).name if Path(path).is_absolute() else path)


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
        parts.append(_show_matrix(names, counts, sizes))
    if rows:
        parts.append(page.table(["class", "taken for", "images", "of the class"], rows))
    lead = page.lead("How many held-out images of each class (rows) got which label (columns).")
    return page.section("Confusions", lead, parts)


def _show_matrix(
    names: Sequence[str], counts: Mapping[tuple[int, int], int], sizes: np.ndarray
) -> page.Markup:
    """Shows the confusion matrix as a table, for which a browser has the fonts of any script."""

    def show_cell(label: int, guess: int) -> page.Content:
        if not (count := counts.get((label, guess))):
            return ""
        opacity = _FULL_SHADE * float(count / sizes[label])
        return page.markup('<b style="background:rgba(40,150,200,{:.2f})">{}</b>', opacity, count)

    numbers = range(len(names))
    header = ["", *(page.markup("<span>{}</span>", name) for name in names)]
    rows = [[names[label], *(show_cell(label, guess) for guess in numbers)] for label in numbers]
    return page.markup('<div class="matrix">{}</div>', page.table(header, rows))


def _show_classes(data: ImageData, guesses: np.ndarray) -> page.Markup:
    """Lists every class with its sizes, and how many of its held-out images get its label."""
    labels = data.test.labels
    right = np.bincount(labels[guesses == labels], minlength=len(data.class_names))
    rows = [
        [name, f"{trained:,}", f"{held_out:,}", f"{right[label]:,}"]
        for label, (name, trained, held_out) in enumerate(run_data.count_classes(data))
    ]
    return page.section("Classes", page.table(["class", "trained on", "held out", "right"], rows))


def _name_file(file: Path, label: str) -> str:
    """Names an image from the folder of its class on, which may lie several folders above it."""
    folder = next((x for x in file.parents if one_line(x.name) == label), file.parent)
    return one_line(file.relative_to(folder.parent))


def _show_mistakes(names: Sequence[str], data: ImageData, logits: np.ndarray) -> page.Markup:
    """Shows the mistaken images whose own class got the least probability."""
    test, guesses = data.test, logits.argmax(-1)
    log_probabilities = special.log_softmax(logits, axis=-1)
    order = np.argsort(log_probabilities[np.arange(len(test)), test.labels], kind="stable")
    worst = [int(i) for i in order if guesses[i] != test.labels[i]][:_SHOWN]
    if not worst:
        return page.section("The worst images", page.lead("No held-out image is mistaken."))
    own_names = {i: names[int(test.labels[i])] for i in worst}
    cards = [
        page.markup(
            '<figure><img src="{0}" alt="{1}"><figcaption><strong>{1}</strong>, taken for {2} '
            "({3:.0%})<small>{4}</small></figcaption></figure>\n",
            _make_thumbnail(data.scale.to_photograph(test.read(i))),
            own_names[i],
            names[guesses[i]],
            float(np.exp(log_probabilities[i].max())),
            _name_file(test.paths[i], own_names[i]) if test.paths else f"test image {i}",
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
