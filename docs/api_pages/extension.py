"""A Sphinx extension: the pages of the reference, and what else the site needs beyond its pages.

Names in backticks lead to what they mean where they stand, links to a module's file lead to a page
of the site, and formulas of the notebooks become MathML, which needs no network.
"""

import re
from pathlib import Path

from docutils.nodes import SkipNode
from latex2mathml.converter import convert
from sphinx import addnodes
from sphinx.transforms.post_transforms import SphinxPostTransform

from .names import has_stub, public_name, read_modules, shortest_names
from .pages import source_page, write

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "docs/api"  # git ignores it


def write_pages(app) -> None:
    """Writes the reference, and the source of the modules that it or a guide links to."""
    modules = read_modules(ROOT)
    offered = shortest_names(modules)
    linked = {member.filepath for member in offered.values()}
    for guide in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]:
        for link in re.findall(r"\]\(([^)\s]+\.py)\)", guide.read_text(encoding="utf-8")):
            linked.add((guide.parent / link).resolve())
    sources = {path: module for path, module in modules.items() if path in linked}
    write(FOLDER, offered, sources.values())
    app.gossamer_offered = offered
    app.gossamer_pages = {
        path: module.path if has_stub(module) else source_page(module)
        for path, module in sources.items()
    }


class FullNames(SphinxPostTransform):
    """Gives names in docstrings and signatures the meaning that they have where they stand.

    Sphinx by itself takes any object whose name ends alike, of whatever module.
    """

    default_priority = 5  # before Sphinx looks for them

    def run(self, **_) -> None:
        """See `SphinxPostTransform.run`."""
        offered = self.app.gossamer_offered
        for node in self.document.findall(addnodes.pending_xref):
            if node.get("refdomain") == "py" and node.get("py:module"):
                scope = offered[_described_around(node)]
                node["reftarget"] = public_name(node["reftarget"], scope, offered)
                # Without these, Sphinx accepts full names alone.
                for hint in ("refspecific", "py:module", "py:class"):
                    node.attributes.pop(hint, None)


def _described_around(node) -> str:
    """The full name of the outermost function, class or module in whose description a node is."""
    module = name = node["py:module"]
    while node := node.parent:
        if isinstance(node, addnodes.desc):
            name = f"{module}.{node[0]['fullname']}"
    return name


def link_sources(app, doctree) -> None:
    """Turns downloads of a module's file into links to its package's page or to its source."""
    here = (Path(app.srcdir) / app.env.docname).parent
    for node in list(doctree.findall(addnodes.download_reference)):
        name = app.gossamer_pages.get((here / node["reftarget"]).resolve())
        if name:
            target = {"refdomain": "std", "reftype": "doc", "refexplicit": True}
            target |= {"reftarget": f"/docs/api/{name}"}
            target |= {"refdoc": app.env.docname, "refwarn": True}
            node.replace_self(addnodes.pending_xref("", *node.children, **target))


def visit_math(translator, node) -> None:
    """Writes a formula within a line."""
    translator.body.append(convert(node.astext()))
    raise SkipNode


def visit_displayed_math(translator, node) -> None:
    """Writes a formula that has its own line."""
    translator.body.append(f'<div class="math">{convert(node.astext(), display="block")}</div>')
    raise SkipNode


def setup(app):
    """Called by Sphinx."""
    app.connect("builder-inited", write_pages)
    app.connect("doctree-read", link_sources)
    app.add_post_transform(FullNames)
    app.add_html_math_renderer("mathml", (visit_math, None), (visit_displayed_math, None))
    return {"parallel_read_safe": True, "parallel_write_safe": True}
