"""Self-contained HTML pages: one template, one style, and functions for the parts of a page.

Every function here escapes the text that it is given, unless that text is `Markup`, and returns
`Markup`. So a file name or a transcript cannot become HTML by oversight. Only `fill` and
`definitions` take plain strings as HTML.

    text = page.render(
        page.section("Levels", page.lead("Energies in meV."), page.table(header, rows)),
        title=name,
        topic="exciton",
        heading=name,
        verdict=page.markup("1s is bound by <strong>{:.1f} meV</strong>.", binding_energy),
        overview=page.facts({"Source": source}),
        footer=page.command_line(command),
    )
"""

import base64
import io
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from string import Template
from typing import TYPE_CHECKING

import markupsafe
from markupsafe import Markup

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

# The browser may load nothing but what is embedded in the page.
_POLICY = "default-src 'none'; img-src data:; media-src data:; style-src 'unsafe-inline'"


Content = str | Iterable["Content"]  # text, `Markup`, or several of them in order


def escape(content: Content) -> Markup:
    """Content as HTML: text is escaped, `Markup` is kept, and several parts are joined."""
    if isinstance(content, str):
        return markupsafe.escape(content)
    return Markup().join(map(escape, content))


def markup(template: str, *values: Content | float) -> Markup:
    """Fills the ``{}`` of an HTML `template` as `str.format` does, and escapes the `values`."""
    escaped = [value if isinstance(value, float | int) else escape(value) for value in values]
    return Markup(template).format(*escaped)


def render(
    *sections: Content,
    title: str,
    topic: str,
    heading: Content,
    verdict: Content,
    overview: Content,
    footer: Content,
    style: Path | None = None,
    script: str = "",
) -> str:
    """A whole page as text.

    Args:
        sections: the body of the page, see `section`.
        title: the name of the page in the browser's tab.
        topic: the kind of page, in small capitals above the heading.
        heading: the largest line of the page.
        verdict: the result in a sentence or two, beneath the heading.
        overview: what stands beneath the verdict, usually `facts`.
        footer: paragraphs above the version of gossamer.
        style: a CSS file that adds to the style that all pages share.
        script: JavaScript, which is not escaped; a page without it may run none.
    """
    return fill(
        Path(__file__).with_name("page.html"),
        policy=f"{_POLICY}; script-src 'unsafe-inline'" if script else _POLICY,
        title=escape(title),
        extra_style=style.read_text(encoding="utf-8") if style else "",
        topic=escape(topic),
        heading=escape(heading),
        verdict=escape(verdict),
        overview=escape(overview),
        sections=escape(sections),
        footer=escape(footer),
        script=f"<script>{script}</script>" if script else "",
    )


def section(heading: str, *content: Content) -> Markup:
    """A part of a page under a heading, by which screen readers find it."""
    return markup('<section aria-label="{0}">\n<h2>{0}</h2>\n{1}</section>\n', heading, content)


def lead(*content: Content) -> Markup:
    """A paragraph in gray that introduces a figure or a table."""
    return markup('<p class="lead">{}</p>\n', content)


def bullets(items: Iterable[Content]) -> Markup:
    """A list with a bullet before each item."""
    return markup("<ul>\n{}</ul>\n", _wrap("<li>{}</li>\n", items))


def facts(values: Mapping[str, Content]) -> Markup:
    """Tiles side by side, each with a name above its value."""
    escaped: dict[str, str] = {escape(name): escape(value) for name, value in values.items()}
    return Markup(f"<dl>{definitions(escaped)}</dl>")


def table(
    header: Sequence[Content],
    rows: Iterable[Sequence[Content]],
    groups: Mapping[str, int] | None = None,
) -> Markup:
    """A table that scrolls sideways on a narrow screen; the first cell of a row names the row.

    Args:
        header: the title of each column.
        rows: the cells of each row.
        groups: titles above the columns after the first, with the number of columns under each.
    """
    head = [_wrap("<th>{}</th>", header)]
    if groups:
        spans = [
            markup('<th class="group" colspan="{1}">{0}</th>', *group) for group in groups.items()
        ]
        head.insert(0, [Markup("<td></td>"), *spans])
    body = [
        markup('<th scope="row">{}</th>{}', name, _wrap("<td>{}</td>", cells))
        for name, *cells in rows
    ]
    return markup(
        '<div class="scroll"><table>\n<thead>{}</thead>\n<tbody>{}</tbody></table></div>\n',
        _wrap("<tr>{}</tr>\n", head),
        _wrap("<tr>{}</tr>\n", body),
    )


def image(png: bytes, description: str) -> Markup:
    """A figure that embeds a PNG; `description` is for those who cannot see it."""
    return markup('<figure><img src="{}" alt="{}"></figure>\n', to_url(png), description)


def command_line(command: str) -> Markup:
    """A paragraph with the command that wrote the page."""
    return markup("<p><code>{}</code></p>", command)


def with_code(text: str) -> Markup:
    """Text in which what stands between backticks is set as code."""
    parts = text.split("`")  # those at odd places are code
    return escape(
        markup("<code>{}</code>", part) if i % 2 else part for i, part in enumerate(parts)
    )


def _wrap(template: str, items: Iterable[Content]) -> list[Markup]:
    """Each item within the same HTML `template`."""
    return [markup(template, item) for item in items]


def fill(frame: Path, **fields: str) -> str:
    """Fills a page template, a file with ``$name`` placeholders.

    Args:
        frame: the file; ``$head`` and ``$style`` in it become the first lines and the style that
            all pages share, ``$version`` that of gossamer.
        fields: markup; whatever came from outside must have passed through `escape`.
    """
    style = Path(__file__).with_name("page.css").read_text(encoding="utf-8").rstrip()
    text = frame.read_text(encoding="utf-8")
    return Template(text).substitute(fields, head=HEAD, style=style, version=__version__)


def to_png(figure: "Figure") -> bytes:
    """A figure as a PNG on white."""
    return _save(figure, "png")


def write_figure(figure: "Figure", path: Path, vector: str | None = None) -> bytes:
    """Writes a PNG, and beside it a ``pdf`` or ``svg`` if `vector` names one; returns the PNG."""
    png = to_png(figure)
    whole_file.write_bytes(path.with_suffix(".png"), png)
    if vector:
        whole_file.write_bytes(path.with_suffix(f".{vector}"), _save(figure, vector))
    return png


def _save(figure: "Figure", kind: str) -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, format=kind, dpi=160, facecolor="white")
    return buffer.getvalue()


def to_url(content: bytes, media_type: str = "image/png") -> str:
    """A data URL that embeds an image or audio in the page."""
    return f"data:{media_type};base64,{base64.b64encode(content).decode()}"


def definitions(rows: dict[str, str]) -> str:
    """Names and values, both markup, as the rows of a ``<dl>``."""
    return "".join(f"<div><dt>{name}</dt><dd>{value}</dd></div>" for name, value in rows.items())
