"""Self-contained HTML pages with a shared style and embedded images."""

import base64
import io
from pathlib import Path
from string import Template
from typing import TYPE_CHECKING

from ... import __version__
from . import whole_file

if TYPE_CHECKING:
    from matplotlib.figure import Figure

HEAD = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">"""


def fill(frame: Path, **fields: str) -> str:
    """Fills a page template, a file with ``$name`` placeholders.

    Args:
        frame: the file; ``$head`` and ``$style`` in it become the first lines and the style that
            all pages share, ``$version`` that of gossamer.
        fields: markup; whatever came from outside must have passed through `html.escape`.
    """
    style = Path(__file__).with_name("page.css").read_text(encoding="utf-8").rstrip()
    text = frame.read_text(encoding="utf-8")
    return Template(text).substitute(fields, head=HEAD, style=style, version=__version__)


def to_png(figure: "Figure") -> bytes:
    """A figure as a PNG on white."""
    return _render(figure, "png")


def write_figure(figure: "Figure", path: Path, vector: str | None = None) -> bytes:
    """Writes a PNG, and beside it a ``pdf`` or ``svg`` if `vector` names one; returns the PNG."""
    image = to_png(figure)
    whole_file.write_bytes(path.with_suffix(".png"), image)
    if vector:
        whole_file.write_bytes(path.with_suffix(f".{vector}"), _render(figure, vector))
    return image


def _render(figure: "Figure", kind: str) -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, format=kind, dpi=160, facecolor="white")
    return buffer.getvalue()


def to_url(content: bytes, media_type: str = "image/png") -> str:
    """A data URL that embeds an image or audio in the page."""
    return f"data:{media_type};base64,{base64.b64encode(content).decode()}"


def definitions(rows: dict[str, str]) -> str:
    """Names and values, both markup, as the rows of a ``<dl>``."""
    return "".join(f"<div><dt>{name}</dt><dd>{value}</dd></div>" for name, value in rows.items())
