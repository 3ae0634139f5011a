"""A page is filled whole, with the style that all share."""

import base64

import pytest
from matplotlib.figure import Figure

from gossamer import __version__
from gossamer.core.files import page


def test_fields_style_and_version(tmp_path):
    frame = tmp_path / "frame.html"
    frame.write_text("<style>\n$style\n</style>$title, $version")
    text = page.fill(frame, title="&lt;b&gt;")
    assert "--paper" in text
    assert text.endswith(f"&lt;b&gt;, {__version__}")
    with pytest.raises(KeyError, match="title"):
        page.fill(frame)


def test_a_figure_within_the_page():
    png = page.to_png(Figure(figsize=(1, 1)))
    assert png.startswith(b"\x89PNG")
    head, content = page.to_url(png).split(",")
    assert head == "data:image/png;base64"
    assert base64.b64decode(content) == png
    assert page.to_url(b"", "audio/wav") == "data:audio/wav;base64,"


def test_definitions():
    assert page.definitions({"a": "1"}) == "<div><dt>a</dt><dd>1</dd></div>"


TEXT = "<x a='{0}'>&\"$title"
ESCAPED = "&lt;x a=&#39;{0}&#39;&gt;&amp;&#34;$title"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "times"),
    [
        (page.markup("<b>{}</b>{}", TEXT, [TEXT, [TEXT]]), 3),
        (page.section(TEXT, TEXT), 3),  # the heading is also the label
        (page.lead(TEXT), 1),
        (page.bullets([TEXT]), 1),
        (page.facts({TEXT: TEXT}), 2),
        (page.table([TEXT, TEXT], [[TEXT, TEXT]], {TEXT: 1}), 5),
        (page.image(b"", TEXT), 1),
        (page.command_line(TEXT), 1),
        (page.with_code(f"{TEXT} `{TEXT}`"), 2),
    ],
)
def test_each_part_escapes_text_once(part, times):
    nested = page.section("Outer", part)
    assert nested.count(ESCAPED) == times
    assert "<x" not in nested


def test_markup_that_is_joined_with_text_escapes_the_text():
    assert page.escape(page.Markup("<b>") + "<i>") == "<b>&lt;i&gt;"


def test_a_page_escapes_its_fields_and_allows_only_its_own_script():
    fields = dict.fromkeys(("title", "topic", "heading", "verdict", "overview", "footer"), TEXT)
    text = page.render(TEXT, **fields, style=None)
    assert text.count(ESCAPED) == 7
    assert "script" not in text
    text = page.render(**fields, style=None, script="1 < 2")
    assert "script-src" in text
    assert "<script>1 < 2</script>" in text
