"""The site: every page is reached, every link leads somewhere, the reference is what stubs list."""

import ast
import importlib
import re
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
        names = importlib.import_module("api_pages.names")
        offered = names.shortest_names(names.read_modules(ROOT))
        yield SimpleNamespace(pages=pages, names=names, offered=offered, top=offered["gossamer"])
        for name in [name for name in sys.modules if name.startswith("api_pages")]:
            del sys.modules[name]


@pytest.mark.sampled(35)
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_lead_somewhere(page):
    for link in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if link.startswith(("https://", "http://")):
            continue
        name, _, anchor = link.partition("#")
        target = (page.parent / name) if name else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_pages_name_what_there_is(page, api):
    if page.name != "CHANGELOG.md":  # releases keep their names
        packages = "core|speech|vision|language|physics"
        for name in re.findall(rf"`((?:{packages})(?:\.\w+)+)`", page.read_text("utf-8")):
            assert api.top[name]


def test_the_manual_has_at_most_75000_words():
    """Counts as `wc -w` does. To make room, see "Documentation" in CONTRIBUTING.md."""
    num_words = sum(len(page.read_text(encoding="utf-8").split()) for page in PAGES)
    assert num_words <= 75_000


def test_every_page_is_in_a_toctree():
    index = ROOT / "docs/index.md"
    parents = index, ROOT / "docs/notebooks.md", ROOT / "docs/papers/index.md"
    listed = {entry for page in parents for entry in entries(page)}
    notebooks = (ROOT / "notebooks").glob("*.ipynb")
    wanted = {page.with_suffix("") for page in [*PAGES, *notebooks] if page != index}
    assert listed == wanted | {ROOT / "docs/api/index"}


@pytest.mark.slow
def test_a_name_is_shown_once_in_its_shortest_form(api):
    definitions = {member.path: name for name, member in api.offered.items()}
    assert len(definitions) == len(api.offered)
    assert definitions["gossamer.core.gossip.gossip.dpsgd"] == "gossamer.dpsgd"
    assert definitions["gossamer.core.gossip.topology.ring"] == "gossamer.topology.ring"
    page = api.pages.page("gossamer.core.gossip", api.offered)
    assert ".. py:function:: mix(topology: Topology," in page
    assert ".. py:function:: dpsgd" not in page
    assert ":py:obj:`dpsgd <gossamer.dpsgd>`" in page


@pytest.mark.slow
def test_only_listed_names_are_shown(api):
    offered = api.names.offered_by(api.top["core.gossip"])
    assert "mix" in offered
    assert "check_order" not in offered  # in no stub
    assert "mix_by" not in offered  # below the line that sets released names apart


@pytest.mark.slow
def test_a_listed_module_offers_what_has_an_example_or_else_its_constants(api):
    offered = api.names.offered_by(api.top["core.gradient_compression.error_feedback"])
    assert set(offered) == {"error_feedback", "as_stored", "traffic"}
    assert "gossamer.physics.units.BOLTZMANN" in api.offered
    assert "gossamer.speech.audio.read" in api.offered  # imported there as `read as read`


def result_types(api) -> set[str]:
    """The names of classes that users receive: from a listed function, or inside a listed class."""
    annotations = []
    for member in api.offered.values():
        for part in api.pages.public(member) if member.is_class else [member]:
            if not part.is_module:
                annotations.append(part.annotation)  # of a function, that of its result
    return set(re.findall(r"\w+", " ".join(map(str, annotations))))


@pytest.mark.slow
def test_every_listed_function_and_class_has_an_example(api):
    results = result_types(api)
    without_example = [
        name
        for name, member in api.offered.items()
        if (member.is_function or (member.is_class and member.name not in results))
        and not api.names.has_example(member)
    ]
    assert without_example == []


@pytest.mark.slow
def test_fields_and_their_comments_are_read_from_the_source(api):
    state = api.top["core.gossip.gossip.MixState"]
    assert list(api.pages.fields(state)) == ["step"]
    text = api.pages.describe(state)
    assert ".. py:attribute:: step\n      :type: jax.Array\n\n      [] int32: the number of" in text


@pytest.mark.slow
def test_assignments_to_self_are_no_members(api):
    members = api.pages.public(api.top["core.asynchrony.runtime.Threads"])
    assert [member.name for member in members if member.is_attribute] == []


@pytest.mark.slow
def test_fields_of_bases_come_first(api):
    quantizer = api.top["core.quantization.quantizers.Sawb"]
    assert list(api.pages.fields(quantizer)) == ["bits", "blocks", "straight_through"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scope", "name", "meaning"),
    [
        ("core.gossip.gossip", "learners.average", "gossamer.average"),
        ("core.gossip.gossip.dpsgd", "mix", "gossamer.core.gossip.mix"),
        ("core.gossip.mixing_matrix.Topology", "period", "gossamer.core.gossip.Topology.period"),
        ("core.gossip.gossip", "mixing.pull", "mixing.pull"),  # which is not offered
        ("core.gossip.gossip", "params", "params"),
    ],
)
def test_names_mean_what_they_do_where_they_stand(api, scope, name, meaning):
    assert api.names.public_name(name, api.top[scope], api.offered) == meaning


@pytest.mark.slow
def test_each_stub_gets_a_page_which_is_written_once(api, tmp_path):
    gone = tmp_path / "core/gone.rst"
    gone.parent.mkdir()
    gone.touch()
    api.pages.write(tmp_path, api.offered, [api.top["core.processes"]])
    assert not gone.exists()
    stubs = [stub for top in api.names.PACKAGES for stub in (ROOT / top).rglob("__init__.pyi")]
    packages = {".".join(("gossamer", *stub.parent.relative_to(ROOT).parts)) for stub in stubs}
    assert {page.stem for page in tmp_path.glob("*.rst")} == {"index", "gossamer", *packages}
    source = tmp_path / "source/gossamer.core.processes.rst"
    assert ".. literalinclude:: /core/processes.py" in source.read_text()
    written = source.stat().st_mtime_ns
    api.pages.write(tmp_path, api.offered, [api.top["core.processes"]])
    assert source.stat().st_mtime_ns == written


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("example", "markup"),
    [
        (":\n\n    >>> f()", "pycon\n\n   >>> f()"),
        ("::\n\n        f()", "python\n\n   f()"),
    ],
)
def test_the_prose_of_an_example_is_not_shown_as_code(api, example, markup):
    found = api.pages.to_rst(f"Example:\n    Call it{example}")
    assert found == f".. rubric:: Example\n\nCall it:\n\n.. code-block:: {markup}\n"


@pytest.mark.slow
def test_the_top_page_groups_its_names(api):
    _, *sections = api.pages.page("gossamer", api.offered).split(".. rubric:: ")
    groups = {
        "diloco": "Recommended",
        "local_steps": "Building blocks",
        "muloco": "Building blocks",
    }
    for name, group in groups.items():
        (section,) = [x for x in sections if f"* - :py:obj:`{name} <" in x]
        assert section.startswith(group)
