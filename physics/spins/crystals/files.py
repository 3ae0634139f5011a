"""Couplings from the files of other programs, each in its own convention.

    TB2J        exchange.out                     each pair twice, meV
    VAMPIRE     unit cell file, or input         each pair once, joules; with a material file
    mcsolver    parameter file                   each pair once, other sign, spin lengths, kelvin
    ESpinS      .mcin                            each pair once, eV
    UppASD      inpsd.dat, or a file it names    each pair twice, mRy

The program is known by the contents.  Every term of a file is used, refused by its name, or named
in a warning; each program's module in `_formats` lists them.
"""

import os
from pathlib import Path

import numpy as np

from ....core.files.table_file import read_text
from ....core.guards import limits, user_warnings
from ._formats import espins, mcsolver, parsing, tb2j, uppasd, vampire
from .crystal import Crystal


def read(
    path: str | os.PathLike[str], *, materials: str | os.PathLike[str] | None = None
) -> Crystal:
    """Reads the couplings of a crystal; warns of what it sets aside or has to assume.

    Args:
        path: exchange.out of TB2J, a unit cell file or `input` of VAMPIRE, a parameter file of
            mcsolver, a .mcin of ESpinS, or inpsd.dat of UppASD; the contents tell which.
        materials: the material file of VAMPIRE; by default the one of a file `input` that lies
            beside `path` and names it.

    Raises:
        ValueError: if it is no such file, or has a term that a `Crystal` lacks; it says which.

    Example:
        >>> from gossamer.physics.spins.crystals import read
        >>> read("TB2J_results/exchange.out").shells()  # distance in nm, bonds of a cell, J in meV
    """
    text = "\n".join(read_text(path).splitlines())
    limits.check_digits(path, text)
    remarks: list[str] = []
    try:
        with np.errstate(over="raise", divide="raise", invalid="raise"):
            crystal = _read(text, Path(path), materials, remarks)
    except KeyError as error:
        reason = f"{error!s:.80} is missing in it; export the couplings again."
    except (IndexError, StopIteration):
        reason = "it ends early, or a line of it does; export the couplings again."
    except (OverflowError, FloatingPointError):
        reason = "a number of it is out of range; correct it."
    except ValueError as error:
        reason = f"{error!s:.400}"
    else:
        for remark in dict.fromkeys(remarks):
            user_warnings.warn(f"{os.fspath(path)}: {remark}")
        return crystal
    raise ValueError(f"{os.fspath(path)}: {reason}")


def _read(
    text: str, path: Path, materials: str | os.PathLike[str] | None, remarks: list[str]
) -> Crystal:
    """Recognizes which program a file's `text` belongs to, and reads it with that reader."""
    if vampire.recognizes(text):
        return vampire.read(text, path, materials, remarks)
    if materials is not None:
        remarks.append("`materials` is left out: only VAMPIRE has such a file.")
    for program in (mcsolver, espins, tb2j):
        if program.recognizes(text):
            return program.read(text, remarks)
    if uppasd.recognizes(text):
        return uppasd.read(text, path, remarks)
    # UppASD's data files have no marks of their own, but an inpsd.dat beside them names them.
    if beside := uppasd.input_beside(path):
        return uppasd.read(parsing.read_named(beside), beside, remarks)
    if "material[" in text:
        raise ValueError("this is a material file; give it as `materials` of a unit cell file.")
    raise ValueError(
        "this is no file of TB2J, VAMPIRE, mcsolver or ESpinS, nor one that an inpsd.dat of UppASD "
        "beside it names. Of TB2J's results, give exchange.out."
    )
