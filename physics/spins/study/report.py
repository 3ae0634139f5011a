"""The HTML report of a layered magnet."""

import os
from pathlib import Path

from ....core.files import page, whole_file
from ..model.materials import Magnet
from . import figures
from .study import Part, Settings, name_transition

FIGURES = {
    "curie": figures.draw_curie,
    "binder": figures.draw_binder,
    "order": figures.draw_order,
    "loops": figures.draw_loops,
    "textures": figures.draw_textures,
}

MOMENT = """<p class="lead">The moment depends on thickness: in films thicker than the magnetic
phase it is the mean of that phase and of the bulk. All couplings follow its square, and so does the
transition temperature; dashed lines leave that out. This law is a model of ours too.</p>"""
_CURIE = """Crossings of Binder cumulants. Layers that couple order each other, so that a constant
anisotropy lets the temperature rise; order that is strongest in thin films needs an anisotropy that
falls with thickness. How it falls here, K(N) = K bulk + (K - K bulk) / N, is a model of ours."""
_BINDER = "Curves of two sizes cross at the transition; shaded is its statistical error."
_ORDER = """An easy axis orders at a Curie temperature. An easy plane of the same size of K does
not: its magnetization falls with the size of the sample, and its stiffness vanishes where it meets
the dashed line (Kosterlitz and Thouless)."""
_LOOPS = """Field along z, down and up again, Metropolis with short steps. A sweep is no time in
seconds: rates compare only among each other."""
_COERCIVITY = """These coercive fields are far above measured ones (Brown's paradox). In a perfect
periodic crystal all spins must turn together, against the anisotropy field 2 K / \u03bc, unless
heat makes a reversed domain within a few hundred sweeps. In a real flake reversal starts at edges
and defects, walls then move in a small field, and heat has seconds. Compare trends only."""
_TEXTURES = """60 sweeps after a quench from random directions: a monolayer with an easy axis and
with an easy plane, and each layer of a film. Each tile is a spin at its place in the crystal. White
spins point up, black ones down; hues are directions in the plane. Sublattices of opposite spins
appear as a pattern of light and dark tiles."""
_NUMBERS = """K(N) in meV, temperatures in K. Mean field and random phase are estimates, the latter
of one layer; both are too high at large K. All numbers are in `curie.csv`, `order.csv` and
`loops.csv`."""
_MODEL = """Classical unit spins, each bond once, periodic lattices. Errors are statistical; larger
lattices may still move a crossing."""


def write_figures(
    magnet: Magnet,
    settings: Settings,
    parts: dict[str, Part],
    folder: str | os.PathLike[str],
    command: str,
) -> Path:
    """Writes all figures as PNG into a folder, and the page that holds them; returns its path."""
    images = {
        name: page.write_figure(draw(parts), Path(folder) / name) for name, draw in FIGURES.items()
    }
    path = Path(folder) / "spins.html"
    whole_file.write_text(path, render_page(magnet, settings, parts, images, command))
    return path


def render_page(
    magnet: Magnet,
    settings: Settings,
    parts: dict[str, Part],
    images: dict[str, bytes],
    command: str,
) -> str:
    """Renders the page as text; `images` holds a PNG for each name in `FIGURES`."""
    notes = dict.fromkeys(note for part in parts.values() for note in part.get("notes", []))
    name, transition = magnet.name or "Magnet", name_transition(parts)
    return page.render(
        page.section(
            f"{transition} temperature against layers",
            page.lead(_CURIE),
            page.Markup(MOMENT) if magnet.bulk_moment is not None else "",
            page.image(
                images["curie"], f"{transition} temperature and anisotropy against number of layers"
            ),
        ),
        page.section(
            "Binder cumulants",
            page.lead(_BINDER),
            page.image(
                images["binder"], "Binder cumulants of two lattice sizes against temperature"
            ),
        ),
        page.section(
            "Order of the monolayer",
            page.lead(_ORDER),
            page.image(
                images["order"],
                "Magnetization, specific heat and helicity modulus against temperature",
            ),
        ),
        page.section(
            "Hysteresis",
            page.lead(_LOOPS),
            page.lead(_COERCIVITY),
            page.image(images["loops"], "Hysteresis loops by layers, temperature and sweep rate"),
            _loop_table(parts),
        ),
        page.section(
            "Textures",
            page.lead(_TEXTURES),
            page.image(images["textures"], "Spins of a monolayer after a quench"),
        ),
        page.section("Numbers", page.lead(page.with_code(_NUMBERS)), _curie_table(parts)),
        page.section("Notes", page.bullets([*notes, _MODEL])),
        title=f"{name}, spins",
        topic="spins of a layered magnet",
        heading=name,
        verdict=_verdict(magnet, parts),
        overview=page.facts(_describe_study(magnet, settings)),
        footer=page.command_line(command),
    )


def _curie_parts(parts: dict[str, Part]) -> list[Part]:
    """Returns the parts with a transition temperature, by law of the anisotropy and thickness."""
    curie = [part for name, part in parts.items() if name.startswith("curie-")]
    return sorted(curie, key=lambda part: (part["law"], part["layers"]))


def _verdict(magnet: Magnet, parts: dict[str, Part]) -> page.Content:
    """Says how the transition temperature changes with thickness, a sentence for each law."""
    curie, name = _curie_parts(parts), name_transition(parts)
    sentences = []
    for law, text in (("constant", "a constant anisotropy"), ("surface", "an anisotropy K(N)")):
        # A monolayer is the same under both laws.
        films = [part for part in curie if part["law"] == law or part["layers"] == 1]
        if len({part["layers"] for part in films}) > 1:
            thinnest = min(films, key=lambda part: part["layers"])
            thickest = max(films, key=lambda part: part["layers"])
            sentences.append(
                f"With {text} the {name} temperature goes from "
                f"<strong>{_temperature(thinnest)}</strong> of {thinnest['layers']} to "
                f"<strong>{_temperature(thickest)}</strong> of {thickest['layers']} layers."
            )
    if sentences:
        return page.Markup(" ".join(sentences))
    if curie:
        return page.markup(
            "The {} temperature is <strong>{}</strong>.", name, _temperature(curie[0])
        )
    if magnet.anisotropy <= 0:
        return "An easy plane has no order of its own, only stiffness."
    return f"No {name} temperature was found."


def _temperature(part: Part) -> str:
    """Formats the transition temperature of a part with its error, such as "320 ± 2 K"."""
    digits = 0 if part["error"] >= 1 else 1
    return f"{part['temperature']:.{digits}f} ± {part['error']:.{digits}f} K"


def _describe_study(magnet: Magnet, settings: Settings) -> dict[str, str]:
    """Returns the parameters of the magnet and of its simulation, by their titles."""
    return {
        "Exchange J": f"{magnet.exchange:g} meV",
        "Anisotropy K": f"{magnet.anisotropy:g} meV"
        + (f", bulk {bulk:g} meV" if (bulk := magnet.bulk_anisotropy) is not None else ""),
        "Between layers": f"{magnet.interlayer:g} meV, {magnet.stacking} stacking",
        "Moment": _describe_moment(magnet),
        "Lattice": f"{magnet.kind}, {magnet.constant:g} nm",
        "Sizes": " and ".join(f"{size} x {size}" for size in settings.sizes),
        "Measurements": f"{settings.measurements} of each of {settings.replicas} replicas",
        "Source": f"{magnet.source or 'user'} ({magnet.tag})",
    }


def _describe_moment(magnet: Magnet) -> page.Markup:
    """Describes the magnetic moment, and that of the bulk where it depends on thickness."""
    unit = "&mu;<sub>B</sub>"
    text = f"{magnet.moment:g} {unit}"
    if magnet.bulk_moment is not None:
        count = magnet.magnetic_layers
        text += f" up to {count} layer{'s' * (count > 1)}, bulk {magnet.bulk_moment:g} {unit}"
    return page.Markup(text)


def _curie_table(parts: dict[str, Part]) -> page.Markup:
    """Renders the transition temperature of each film, beside two estimates of it."""
    header = ["layers, law", "K(N)", name_transition(parts), "U", "mean field", "random phase"]
    rows = [
        [
            f"{part['layers']}, {part['law']}",
            f"{part['anisotropy']:.3g}",
            f"{part['temperature']:.1f} ± {part['error']:.1f}",
            f"{part['binder_at_crossing']:.3f}",
            f"{part['estimates']['mean field']:.0f}",
            f"{part['estimates']['random phase']:.0f}",
        ]
        for part in _curie_parts(parts)
    ]
    return page.table(header, rows)


def _loop_table(parts: dict[str, Part]) -> page.Markup:
    """Renders the coercive field and the remanence of each hysteresis loop."""
    rows = []
    for name, part in parts.items():
        if not name.startswith("loop-"):
            continue
        coercivity = "none"
        if part["coercivity"] is not None:
            coercivity = f"{part['coercivity']:.3f}"
            coercivity += f" ± {part['error']:.3f}" if part["error"] is not None else ""
        conditions = f"{part['layers']}", f"{part['temperature']:g}", f"{part['rate']:.3g}"
        rows.append([*conditions, coercivity, f"{part['remanence']:.3f}"])
    return page.table(["layers", "K", "T per sweep", "coercivity, T", "remanence"], rows)
