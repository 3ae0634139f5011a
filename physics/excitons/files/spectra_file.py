"""Reads measured lines or spectra, and divides a reflection by that of the substrate beside it."""

import functools
import os
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from ..measured import _counts, _kinds
from ..measured._reading import WavelengthSpectrum
from . import measured_file
from .measured_file import Measured


def read_spectra(
    path: str | os.PathLike[str],
    *,
    unit: str | None = None,
    decimal: str | None = None,
    fields: Sequence[float] | None = None,
    column: str | None = None,
    reference: str | os.PathLike[str] | None = None,
) -> Measured:
    r"""Reads measured spectra, or a table of lines, as ``gossamer fit-exciton`` does.

    Args:
        path: a file of text, xlsx, Parquet or JSON Lines. Spectra have a column of photon energies
            or wavelengths and one of values for each field; lines have ``state`` and ``energy``.
        unit: "meV", "eV" or "nm", if the header does not name that of the energies or wavelengths.
        decimal: the decimal mark, "." or ",", where a number such as 1,234 leaves it open.
        fields: of the spectra in V/um, if the header does not name them.
        column: name or number of the column with the spectrum, to read only that one.
        reference: the file, or the column of `path`, with the reflection R0 beside the monolayer.
            The spectra are then reflections R, and the contrast (R - R0) / R0 is returned.

    Returns:
        Its `spectra` or its `lines`, with photon energies in meV and fields in V/um, and `notes`
        of what was assumed or left out. Values are those of the file: the Jacobian of
        luminescence over wavelength is applied by the fit.

    Raises:
        ValueError: if a file is damaged or ambiguous; the message names the line and the remedy.

    Example:
        >>> from pathlib import Path
        >>> from gossamer.physics.excitons import read_spectra
        >>> _ = Path("lines.csv").write_text("state,energy (eV)\n1s,1.725\n2s,1.85\n")
        >>> [(line.state, line.photon_energy) for line in read_spectra("lines.csv").lines]
        [('1s', 1725.0), ('2s', 1850.0)]
    """
    if decimal not in (None, ".", ","):
        raise ValueError(f"`decimal` must be '.' or ',', got {decimal!r}.")
    read = functools.partial(measured_file.read, unit=unit, decimal=decimal)
    measured = read_with_reference(read, path, fields, column, reference)
    titles = [x.name for x in measured.spectra if isinstance(x, WavelengthSpectrum)]
    if "luminescence" in map(_kinds.read_kind, titles):
        measured.notes.append(_counts.JACOBIAN_NOTE)
    return measured


def read_with_reference(
    read: Callable[..., Measured],
    path: str | os.PathLike[str],
    fields: Sequence[float] | None,
    column: str | None,
    reference: str | os.PathLike[str] | None,
) -> Measured:
    """Reads as `read_spectra` does, by `read`, which is `measured_file.read` with some options."""
    if reference is None:
        return read(path, fields=fields, column=column)
    reference = os.fspath(reference)
    is_file = Path(reference).is_file()
    if not is_file and column is None:
        raise ValueError(
            f"`--reference`: there is no file {reference}; if that is a column of {path}, name the "
            "sample's column by `--column`."
        )
    sample = read(path, fields=fields, column=column)
    if is_file:
        beside = read(reference, fields=[0.0])
    else:
        beside = read(path, fields=[0.0], column=reference)
    return _divide(sample, beside, path, reference)


def _divide(
    sample: Measured, beside: Measured, path: str | os.PathLike[str], reference: str
) -> Measured:
    """Computes the reflectance contrast (R - R0) / R0 of each spectrum R of `sample`.

    R0 is the first spectrum of `beside`, the substrate, interpolated. Points where it has no light
    or where either is saturated are dropped. `path` and `reference` name the two files in messages.
    """
    if not (sample.spectra and beside.spectra):
        raise ValueError("`--reference` divides a spectrum by another; leave it out for lines.")
    _, reference_energy, reference_values, _ = beside.spectra[0]
    if len(reference_values) < 2 or not np.ptp(reference_values):
        raise ValueError(
            f"{reference}: is constant, and no reflection; if {path} holds the contrast already, "
            "leave out `--reference`."
        )
    spectra, notes = [], [*sample.notes, *(f"{reference}: {note}" for note in beside.notes)]
    is_clipped = _counts.find_saturated(reference_values)
    if is_clipped.any():
        note = _counts.describe_saturation(reference_energy, reference_values, is_clipped)
        notes.append(f"{reference}: {note}")
    for spectrum in sample.spectra:
        # R0 at the sample's energies; outside its range it counts as dark.
        divisor = np.interp(
            spectrum.photon_energy, reference_energy, reference_values, left=0.0, right=0.0
        )
        lit = divisor > 0
        if not lit.any():
            raise ValueError(
                f"{reference}: has no light at the photon energies of {path}; give the reflection "
                "of the substrate in the same range."
            )
        if not lit.all():
            notes.append(f"left out for no light in the reference: {np.sum(~lit)} points")
        # The division would hide a flat top from the fit.
        is_saturated = _counts.find_saturated(spectrum.values)
        if is_saturated.any():
            notes.append(_counts.describe_saturation(*spectrum[1:3], is_saturated))
        is_saturated |= np.interp(spectrum.photon_energy, reference_energy, is_clipped) > 0
        kept = lit & ~is_saturated
        contrast = spectrum.values[kept] / divisor[kept] - 1
        spectra.append(
            spectrum._replace(
                photon_energy=spectrum.photon_energy[kept],
                values=contrast,
                name="Reflectance contrast",
            )
        )
    return Measured([], spectra, [*dict.fromkeys(notes)])
