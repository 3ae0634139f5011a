"""The site: every page is reached, every link leads somewhere, every module is in the reference."""

import ast
import contextlib
import importlib
import io
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
FENCE = re.compile(r"^(```|~~~).*?^\1", re.MULTILINE | re.DOTALL)
INDENTED = re.compile(r"^    .*$", re.MULTILINE)


def prose(path):
    """A page without its code."""
    return INDENTED.sub("", FENCE.sub("", path.read_text(encoding="utf-8")))


def anchors(path):
    """The anchors of a page's headings, as GitHub and Sphinx make them."""
    titles = re.findall(r"^#+ (.+)$", prose(path), flags=re.MULTILINE)
    plain = [re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", title).strip().lower() for title in titles]
    return {re.sub(r"[^\w\- ]", "", title).replace(" ", "-") for title in plain}


def entries(page):
    """What the toctrees of a page list."""
    text = page.read_text(encoding="utf-8")
    for block in re.findall(r"^```{toctree}\n(.*?)^```", text, flags=re.MULTILINE | re.DOTALL):
        yield from (
            (page.parent / re.sub(r".*<(.*)>", r"\1", line)).resolve()
            for line in block.splitlines()
            if line and not line.startswith(":")
        )


@pytest.fixture(scope="module")
def api():
    """What the site's extension makes of the source, without Sphinx."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(ROOT / "docs"))
        pages = importlib.import_module("api_pages.pages")
        modules = pages.read_modules(ROOT)
        top, *_ = modules.values()
        yield SimpleNamespace(pages=pages, modules=modules, top=top)
        for name in [name for name in sys.modules if name.startswith("api_pages")]:
            del sys.modules[name]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_lead_somewhere(page):
    for link in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if link.startswith(("https://", "http://")):
            continue
        name, _, anchor = link.partition("#")
        target = (page.parent / name) if name else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_pages_name_what_there_is(page, api):
    if page.name != "CHANGELOG.md":  # releases keep their names
        packages = "core|speech|vision|language|physics"
        for name in re.findall(rf"`((?:{packages})(?:\.\w+)+)`", page.read_text("utf-8")):
            assert api.top[name]


def test_every_page_is_in_a_toctree():
    index = ROOT / "docs/index.md"
    listed = {entry for page in (index, ROOT / "docs/notebooks.md") for entry in entries(page)}
    notebooks = (ROOT / "notebooks").glob("*.ipynb")
    wanted = {page.with_suffix("") for page in [*PAGES, *notebooks] if page != index}
    assert listed == wanted | {ROOT / "docs/api/index"}


@pytest.mark.slow
def test_tour_prints_what_it_says():
    text = (ROOT / "docs/tour.md").read_text(encoding="utf-8")
    blocks = re.findall(r"^```(python|text)\n(.*?)^```", text, flags=re.MULTILINE | re.DOTALL)
    said = "".join(text for kind, text in blocks if kind == "text")
    names: dict = {"__name__": "tour"}
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        for kind, text in blocks:
            if kind == "python":
                exec(compile(text, "docs/tour.md", "exec"), names)
    assert printed.getvalue() == said


def test_every_public_module_has_a_page(api):
    tracked = subprocess.run(
        ["git", "ls-files", "*.py"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout.split()
    packages = {"core", "speech", "vision", "language", "physics", "cli"}
    paths = {ROOT / name for name in tracked if name.split("/")[0] in packages}
    wanted = {path for path in paths if not re.search("/_(?!_)", path.relative_to(ROOT).as_posix())}
    assert set(api.modules) >= wanted


def test_members_and_comments_are_read_from_the_source(api):
    module = api.top["core.gossip.gossip"]
    members = {member.name: member for member in api.pages.public(module)}
    assert {"mix", "dpsgd", "MixState", "Order", "consensus_distance"} <= set(members)
    assert not {"_remember", "mixing"} & set(members)
    field, *_ = api.pages.public(members["MixState"])
    assert api.pages.comment(field).startswith("[] int32: number of updates")
    assert list(api.pages.fields(members["MixState"])) == ["step"]
    page = api.pages.page(module)
    assert "   .. py:attribute:: step\n      :type: jax.Array\n\n      [] int32: number of" in page
    assert ".. py:function:: dpsgd(inner: optax.GradientTransformation, topology: Topology," in page


def test_assignments_to_self_are_no_members(api):
    found = api.pages.public(api.top["core.asynchrony.runtime.Threads"])
    assert [member.name for member in found if member.is_attribute] == []


def test_fields_of_bases_come_first(api):
    quantizer = api.top["core.quantization.quantizers.Sawb"]
    assert list(api.pages.fields(quantizer)) == ["bits", "blocks", "straight_through"]


@pytest.mark.parametrize(
    ("module", "name", "owner", "meaning"),
    [
        ("core.gossip.gossip", "mixing.pull", None, "core.gossip.mixing.pull"),
        ("core.gossip", "mix", None, "core.gossip.gossip.mix"),
        ("core.gossip.gossip", "learners.average", None, "core.learners.average"),
        (
            "core.quantization.quantizer",
            "init",
            "Quantizer",
            "core.quantization.quantizer.Quantizer.init",
        ),
        ("physics.spins", "SpinModel", None, "physics.spins.model.model.SpinModel"),
    ],
)
def test_names_mean_what_they_do_where_they_stand(api, module, name, owner, meaning):
    here = api.top[module]
    assert api.pages.full_name(name, here, owner) == f"gossamer.{meaning}"
    assert api.pages.full_name("params", here, owner) == "params"


def test_exports_of_a_module_are_found(api):
    assert "SpinModel" in api.pages.exports(api.top["physics.spins"])
    assert "CG" in api.pages.exports(api.top["core.attribution"])
    assert api.pages.exports(api.top["core.gossip.gossip"]) == []


def test_pages_are_written_once_and_removed_with_their_modules(api, tmp_path):
    modules = [api.top, api.top["core"], api.top["core.learners"], api.top["physics.units"]]
    gone = tmp_path / "core/gone.rst"
    gone.parent.mkdir()
    gone.touch()
    api.pages.write(tmp_path, modules)
    index = (tmp_path / "index.rst").read_text()
    assert "   core <core/index>\n   language <language/index>\n" in index
    assert index.index("`dpsgd <gossamer.core.gossip.gossip.dpsgd>`") < index.index("All modules")
    assert "`load <gossamer.speech.api.load>`\n     - Loads a speech recognizer." in index
    assert not gone.exists()
    before = (tmp_path / "physics/units.rst").stat().st_mtime_ns
    api.pages.write(tmp_path, modules)
    assert (tmp_path / "physics/units.rst").stat().st_mtime_ns == before


def test_docstrings_become_markup(api):
    docstring = ast.get_docstring(
        ast.parse(
            '''"""Adds |a| and x_i.

    With words

        s = a*b
        t = |a|

    in `between`.

    Args:
        a: a number, that
            goes on.
        *rest: others.

    Returns:
        A pair: one and two.

    Example:
        >>> add(1)

    References:
        X. Lian, 2017,
            arXiv:1705.09056.
    """'''
        )
    )
    assert docstring
    assert api.pages.to_rst(docstring) == "\n".join(
        [
            r"Adds \|a\| and x\_i.",
            "",
            "With words",
            "",
            ".. code-block:: text",
            "",
            "   s = a*b",
            "   t = |a|",
            "",
            "in `between`.",
            "",
            ":param a: a number, that",
            "   goes on.",
            r":param \*rest: others.",
            "",
            ":returns: A pair: one and two.",
            "",
            ".. rubric:: Example",
            "",
            ".. code-block:: pycon",
            "",
            "   >>> add(1)",
            "",
            ".. rubric:: References",
            "",
            r"- X\. Lian, 2017,",
            "  `arXiv:1705.09056 <https://arxiv.org/abs/1705.09056>`__.",
            "",
        ]
    )
