"""``gossamer spins``: Curie temperatures, order and hysteresis of a layered magnet."""

import dataclasses
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import tyro

from ..core import spellings
from ..core.files import own_files
from ..core.guards import limits
from ..core.guards.texts import show
from ._parsing import parse
from .quantities import Energy, Field, Temperature

if TYPE_CHECKING:
    from ..physics.spins.model.materials import Magnet
    from ..physics.spins.study.study import Settings

DESCRIPTION = """Run a Monte Carlo simulation of a layered magnet to compute its Curie temperature,
magnetic order and hysteresis loops.

Writes curie.csv, order.csv, loops.csv, five PNG figures and the report spins.html. Rerun the same
command to resume an interrupted run with bit-identical results. If part of the analysis fails, for
example because the Binder cumulants do not cross, it is omitted and the failure is reported at the
end.

examples:
  gossamer spins --material VSe2 --layers 1:8
  gossamer spins --material VSe2 --layers 1,2,4 --sizes 12 24 48 --measurements 1000
  gossamer spins --material CrI3 --layers 1 --temperature 20
  gossamer spins --material VSe2 --anisotropy 1.0 --interlayer 3.6
  gossamer spins --material VSe2 --bulk-moment 0 --magnetic-layers 3
  gossamer spins --material CrI3 --layers 1:2 --export ovf vtk
  gossamer spins --list"""
_COMMON = ("--material", "--list", "--layers", "--temperature", "--sizes", "--run")
_TABLES = "curie.csv", "order.csv", "loops.csv"


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Simulation options."""

    material: str = "VSe2"
    """Material parameter set; see --list."""
    layers: str = "1:8"
    """Layer counts to simulate, as FIRST:LAST or a list such as 1,2,4."""
    list_: Annotated[bool, tyro.conf.arg(name="list", help_behavior_hint="")] = False
    """List the parameter sets with their sources and exit."""
    exchange: Energy | None = None
    """Exchange coupling J in meV (each bond counted once, unit spins). Overrides the material's
    value."""
    anisotropy: Energy | None = None
    """Anisotropy K of the monolayer in meV; negative for an easy plane."""
    bulk_anisotropy: Energy | None = None
    """Bulk anisotropy K in meV, for modeling surface anisotropy. Defaults to the monolayer
    value."""
    interlayer: Energy | None = None
    """Interlayer exchange in meV; negative is antiferromagnetic."""
    moment: float | None = None
    """Magnetic moment in Bohr magnetons."""
    stacking: str | None = None
    """Stacking of the layers, AA or AB."""
    sizes: tuple[int, ...] = (12, 24)
    """Lattice sizes whose Binder cumulants are compared."""
    measurements: int = 600
    """Number of measurements per independent run and temperature."""
    replicas: int = 4
    """Number of independent runs at each temperature."""
    temperature: Temperature | None = None
    """Temperature of the hysteresis loops in K. Defaults to min(300, 0.6 times the estimated
    Tc)."""
    amplitude: Field | None = None
    """Maximum field of the hysteresis loops in T. Defaults to 1.3 times the anisotropy field 2 K /
    mu, or a multiple of that value if a loop would not close."""
    loop_steps: int = 100
    """Monte Carlo sweeps at each field of a hysteresis loop."""
    seed: int = 0
    """Random seed."""
    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Output folder. Defaults to `runs/spins-MATERIAL`."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""
    bulk_moment: float | None = None
    """Bulk magnetic moment, which thick films approach. Defaults to the monolayer value. Couplings
    scale with the square of the moment."""
    magnetic_layers: int | None = None
    """Largest number of layers at which a film still has the monolayer's moment. Defaults to 1."""
    export: tuple[Literal["ovf", "vtk"], ...] = ()
    """Also export the spin configurations shown in textures.png, as ovf (OOMMF, mumax, Ubermag) or
    vtk (ParaView)."""


CHANGES = (
    *("exchange", "anisotropy", "bulk_anisotropy", "interlayer", "moment", "stacking"),
    *("bulk_moment", "magnetic_layers"),
)


def main(words: list[str]) -> int:
    """Runs ``gossamer spins``: simulates a layered magnet, and writes tables and a report.

    The study consists of parts, each saved when it ends, so that the same command resumes it.
    `words` are the command-line arguments. Returns the exit status: 0, 1 if a part failed, or 128
    plus the number of the signal that stopped it.
    """
    arguments = parse(Arguments, words, "spins", DESCRIPTION, common=_COMMON)
    from ..physics.spins.model import materials
    from ..physics.spins.study import study

    if arguments.list_:
        show(_describe(materials.MAGNETS))
        return 0
    magnet = _choose(arguments)
    settings = study.Settings(
        layers=parse_layers(arguments.layers),
        sizes=arguments.sizes,
        measurements=arguments.measurements,
        replicas=arguments.replicas,
        temperature=arguments.temperature,
        amplitude=arguments.amplitude,
        loop_steps=arguments.loop_steps,
        seed=arguments.seed,
    )
    study.check(magnet, settings)

    from ..core.runs import folder_lock
    from ..physics.spins.study import report

    folder = arguments.run or Path("runs") / f"spins-{arguments.material.replace('/', '-')}"
    command = shlex.join(["gossamer", "spins", *words])
    figures = [f"{name}.png" for name in report.FIGURES]
    outputs = [folder / name for name in (*_TABLES, *figures, "spins.html")]
    with folder_lock.hold(folder), own_files.protect(outputs, overwrite=arguments.overwrite):
        return _simulate(magnet, settings, folder, arguments, command)


def _simulate(
    magnet: "Magnet", settings: "Settings", folder: Path, arguments: Arguments, command: str
) -> int:
    """Runs the parts that a folder lacks, and writes the report; returns the exit status."""
    from ..core.guards import interruption
    from ..core.runs import progress, run_folder
    from ..physics.spins.model.applicability import as_scale
    from ..physics.spins.observables import estimates
    from ..physics.spins.study import report, study, textures

    if settings.temperature is None and (folder / "config.json").exists():  # resuming
        saved_temperature = run_folder.read_config(folder).get("settings", {}).get("temperature")
        settings = dataclasses.replace(settings, temperature=saved_temperature)
    settings = dataclasses.replace(settings, temperature=study.loop_temperature(magnet, settings))
    parts = study.list_parts(magnet, settings)
    config = {"magnet": magnet, "settings": settings}
    folder = run_folder.open_run(folder, config, seed=settings.seed)
    finished = study.read_parts(folder)
    failed: dict[str, ValueError] = {}
    if magnet.anisotropy > 0:
        estimate = as_scale(estimates.random_phase, magnet.model(settings.sizes[0]))
        show(f"First estimate for one layer: {estimate:.0f} K (random phase)", file=sys.stderr)
    with (
        interruption.Interruption() as stop,
        progress.Amount(len(parts), "parts") as amount,
    ):
        for number, (name, compute) in enumerate(parts.items(), start=1):
            if name not in finished:
                try:
                    finished[name] = study.run_part(name, compute, settings.seed)
                    study.write_part(folder, name, finished[name])
                except ValueError as error:
                    # A failed part is reported at the end; the others still run.
                    failed[name] = error
            amount.report(number, _remark(name, finished.get(name)))
            if stop.received and number < len(parts):
                show(
                    f"Received {stop.received.name}: stopped after part {number} of {len(parts)}, "
                    f"saved in {folder}; the same command continues from there.",
                    file=sys.stderr,
                )
                return 128 + stop.received
    ordered = {name: finished[name] for name in parts if name in finished}
    study.write_tables(ordered, folder)
    if formats := arguments.export:
        # Their names hold simulated temperatures. A refusal loses nothing: the parts are saved.
        names = [f"{name}.{end}" for name in textures.list_pictures(ordered) for end in formats]
        pictures = [folder / "textures" / name for name in names]
        with own_files.protect(pictures, overwrite=arguments.overwrite):
            textures.write_pictures(ordered, folder / "textures", formats)
    show(report.write_figures(magnet, settings, ordered, folder, command))
    for name, error in failed.items():
        show(f"gossamer: {name} failed: {error}", file=sys.stderr)
    return 1 if failed else 0


def parse_layers(text: str) -> tuple[int, ...]:
    """Parses ``FIRST:LAST`` (inclusive) or an ascending list such as ``1,2,4``.

    Returns the numbers of layers to simulate. Raises `ValueError` unless they rise strictly, from
    at least 1 to at most `limits.LAYERS`.
    """
    try:
        numbers = [int(word) for word in text.replace(":", ",").split(",")]
    except ValueError:
        # This fails the checks below, and so ends in the error that explains the syntax.
        numbers = [0]
    rises = numbers[0] >= 1 and numbers == sorted(set(numbers))
    if rises and numbers[-1] > limits.LAYERS:
        raise ValueError(
            f"`--layers` must be at most {limits.LAYERS}, got {text!r:.80}; take thinner films."
        )
    if rises and ":" not in text:
        return tuple(numbers)
    if rises and len(numbers) == 2:
        return tuple(range(numbers[0], numbers[1] + 1))
    raise ValueError(
        "`--layers` must be FIRST:LAST with 1 <= FIRST < LAST, as 1:8, or rise, as 1,2,4; "
        f"got {text!r}."
    )


def _remark(name: str, part: dict[str, Any] | None) -> str:
    """Words the progress of a part of the study: its name, and any Curie temperature."""
    if part is None or not name.startswith("curie-"):
        return name
    return f"{name}: {part['temperature']:.1f} +- {part['error']:.1f} K"


def _choose(arguments: Arguments):
    """Returns the parameter set with the user's overrides."""
    from ..physics.spins.model.materials import find

    magnet = find(arguments.material)
    given = {name: getattr(arguments, name) for name in CHANGES}
    changes = {name: value for name, value in given.items() if value is not None}
    if not changes:
        return magnet
    source = f"{magnet.source}; changed: {', '.join(changes)}"
    return dataclasses.replace(magnet, **changes, source=source, tag="user")


def _describe(magnets) -> str:
    """Lists the lattice, couplings, moment and source of each magnet, for `--list`."""
    from ..core.files.text_table import align

    rows = [["set", "lattice", "J meV", "K meV", "K bulk", "J_perp", "moment", "tag: source"]]
    for name, magnet in magnets.items():
        numbers = (magnet.exchange, magnet.anisotropy, magnet.bulk_anisotropy, magnet.interlayer)
        cells = ["" if number is None else f"{number:g}" for number in (*numbers, magnet.moment)]
        rows.append([name, magnet.kind, *cells, f"{magnet.tag}: {magnet.source}"])
    return align(rows, right=range(2, 7))
