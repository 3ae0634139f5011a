"""Contrast from a sample and its substrate."""

import numpy as np
import pytest

from gossamer.physics.excitons import read_spectra


@pytest.fixture
def divide(tmp_path):
    def run(sample, reference, column=None):
        (tmp_path / "sample.csv").write_text(sample)
        if "\n" in reference:
            (tmp_path / "beside.csv").write_text(reference)
            reference = str(tmp_path / "beside.csv")
        return read_spectra(tmp_path / "sample.csv", reference=reference, column=column)

    return run


def test_the_reference_may_have_other_energies(divide):
    found = divide("E (eV),R\n1.7,3\n1.8,3\n1.9,5\n", "E (meV),R\n1850,5\n1650,1\n")
    np.testing.assert_allclose(found.spectra[0].values, [3 / 2 - 1, 3 / 4 - 1])
    assert "left out for no light in the reference: 1 points" in found.notes


def test_the_reference_may_be_a_column(divide):
    found = divide("E (eV),Flake,Substrate\n1.7,3,2\n1.8,3,4\n", "substrate", "flake")
    np.testing.assert_allclose(found.spectra[0].values, [0.5, -0.25])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "match"),
    [
        ("E (eV),R\n1.7,1\n1.8,1\n", "is constant, .* leave out `--reference`"),
        ("E (eV),R\n2.7,1\n2.8,2\n", "has no light at the photon energies"),
        ("state,E (eV)\n1s,1.7\n", "leave it out for lines"),
        ("absent.csv", "there is no file absent.csv"),
    ],
)
def test_bad_references(divide, reference, match):
    with pytest.raises(ValueError, match=match):
        divide("E (eV),R\n1.7,3\n1.8,4\n", reference)
