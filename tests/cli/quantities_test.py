import pytest

from gossamer.cli.quantities import read_number


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "unit", "expected"),
    [
        ("1890", "meV", 1890),
        ("1.89eV", "meV", 1890),
        (" 2e-3 eV ", "meV", 2),
        ("-3.5", "meV", -3.5),
        ("45 Å", "nm", 4.5),
        ("20 kV/cm", "V/um", 2),
        ("3 V/µm", "V/um", 3),
        ("250 mT", "T", 0.25),
        ("300 fs", "ps", 0.3),
        ("inf", "ps", float("inf")),
    ],
)
def test_numbers_with_units(text, unit, expected):
    assert read_number(text, unit) == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("text", ["1.89 nm", "eV", "", "1,89", "nan eV x"])
def test_what_is_no_number_in_that_unit(text):
    with pytest.raises(ValueError, match=r"unit of|could not convert"):
        read_number(text, "meV")
