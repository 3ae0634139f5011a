"""A simple cubic magnet with J = 10 meV in the forms that VAMPIRE knows, and its materials."""

import numpy as np
import pytest

MEV = 1.602176634e-22  # J
TEN = f"{10 * MEV:.9e}"
CELLS = [sign * np.eye(3, dtype=int)[axis] for axis in range(3) for sign in (1, -1)]
INPUT = "material:file = a.mat\n"
OF_TB2J = "# Unit cell size (Angstrom):\n{0} {0} {0}\n# Unit cell lattice vectors:\n"


def block(kind, values, cells=CELLS):
    rows = "".join(f"{n} 0 0 {i} {j} {k} {values}\n" for n, (i, j, k) in enumerate(cells))
    return f"{len(cells)} {kind}\n{rows}"


def cell(kind="isotropic", values=TEN, head="3.0 3.0 3.0\n", cells=CELLS):
    """Without comments."""
    return f"{head}1 0 0\n0 1 0\n0 0 1\n1 1\n0 0.0 0.0 0.0 0 0 0\n{block(kind, values, cells)}"


def tensor(x=TEN, y=TEN, z=TEN, zero="0"):
    return " ".join([x, zero, zero, zero, y, zero, zero, zero, z])


def material(*lines):
    rows = "".join(f"material[1]:{line}\n" for line in ("material-name = A # iron", *lines))
    return f"material:num-materials = 1\n{rows}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "constant"),
    [
        (cell(), None),
        (cell("0"), None),
        (cell(values=TEN.replace(".", ",")), None),
        (cell("vectorial", f"{TEN} {TEN} {TEN}"), None),
        (cell("tensor", tensor()), None),
        (cell("tensorial", tensor(*[f"({TEN}+0j)"] * 3, zero="0j")), None),
        (cell("tensorial", tensor(*[f"({TEN}-1e-40j)"] * 3, zero="(0.0+0j)")), None),
        (cell("tensorial", tensor(), OF_TB2J.format(3)), None),
        (cell("normalised-isotropic", "1.0"), TEN),
        (cell("normalized-isotropic", "0.5"), "20 !meV"),
        (cell("normalised-vectorial", "1 2 4"), "10, 5, 2.5 !meV"),
        (cell("normalised-tensorial", tensor("1", "1", "1")), "0.01 !eV"),
    ],
)
def test_forms_of_one_coupling(text, constant, read_text):
    found = read_text(text, constant and material(f"exchange-matrix[1] = {constant}"))
    assert {bond.cell for bond in found.bonds} == set(map(tuple, CELLS))
    np.testing.assert_allclose([bond.exchange for bond in found.bonds], [10 * np.eye(3)] * 6)
    np.testing.assert_allclose(found.cell, 0.3 * np.eye(3))


@pytest.mark.parametrize("kind", ["2", "tensor"])
def test_old_exports_of_tb2j_have_half_the_coupling(kind, read_text):
    with pytest.warns(UserWarning, match="doubled"):
        found = read_text(cell(kind, tensor(), OF_TB2J.format(1)))
    np.testing.assert_allclose(found.bonds[0].exchange, 20 * np.eye(3))


def test_exponents_that_tb2j_padded_with_a_zero(read_text):
    ten, zero = f"{10 * MEV:<012.5e}", f"{0:<012.5e}"
    with pytest.warns(UserWarning, match="18 exponents"):
        found = read_text(cell("tensorial", tensor(ten, ten, ten, zero), OF_TB2J.format(3)))
    np.testing.assert_allclose(found.bonds[0].exchange, 10 * np.eye(3), rtol=5e-6)  # six digits


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "neighbors", "distance", "atoms"),
    [("sc", 6, 1, 1), ("bcc", 8, 0.75**0.5, 2), ("fcc", 12, 0.5**0.5, 4)],
)
def test_built_in_crystals(name, neighbors, distance, atoms, read_text):
    text = f"{INPUT}create:crystal-structure = {name}\ndimensions:unit-cell-size = 4 !A"
    materials = material(f"exchange-matrix[1] = {TEN}", f"biquadratic-exchange[1] = {MEV}")
    with pytest.warns(UserWarning, match="shape and size"):
        found = read_text(text, beside={"a.mat": materials})
    np.testing.assert_allclose(found.shells(), [(round(0.4 * distance, 4), neighbors / 2, 10)])
    assert np.linalg.det(found.cell) == pytest.approx(0.4**3 / atoms)
    assert [bond.exchange for bond in found.biquadratic] == pytest.approx([1] * neighbors)


def test_atoms_that_are_not_magnetic_are_removed(read_text):
    text = "3 3 3\n1 0 0\n0 1 0\n0 0 1\n2 2\n0 0 0 0 0\n1 .5 .5 .5 1\n2 isotropic\n"
    text += f"0 0 1 0 0 0 {MEV}\n1 1 1 1 0 0 {TEN}\n"
    materials = material("non-magnetic = remove") + "material[2]:atomic-spin-moment = 5 !muB"
    with pytest.warns(UserWarning, match="non-magnetic"):
        found = read_text(text, materials)
    np.testing.assert_allclose(found.shells(), [(0.3, 1, 10)])
    np.testing.assert_allclose([*found.positions[0], *found.moments], [0.5, 0.5, 0.5, 5])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["uniaxial", "second-order-uniaxial"])
@pytest.mark.parametrize(
    "value",
    [f"{MEV}", f"{MEV} !J", "1.0 !meV", "1e-3!eV", "0.1602176634 !zJ", "0.0734986444 !mRyd"],
)
def test_axis_by_both_names_and_in_all_units(name, value, read_text):
    found = read_text(cell(), material(f"{name}-anisotropy-constant = {value}"))
    np.testing.assert_allclose(found.anisotropy, [np.diag([0, 0, 1])], rtol=1e-6)


def test_energy_with_all_terms(read_text, energy, spins):
    """The file `input` names the others and gives the field."""
    materials = material(
        "atomic-spin-moment = 3 !muB",
        "uniaxial-anisotropy-constant = 1 !meV",
        "uniaxial-anisotropy-direction = 0, 3, 4",
        "cubic-anisotropy-constant = 5 !meV",
        "cubic-anisotropy-direction-1 = 1, 1, 0",
        "cubic-anisotropy-direction-2 = -1, 1, 0",
        "damping-constant = 0.1",
        "dmi-constant[1] = 0.0",
    )
    settings = 'material:file = a.mat\nmaterial:unit-cell-file = "a.ucf"\n'
    settings += "sim:applied-field-strength = 200 !mT\nsim:applied-field-unit-vector = 1,0,0\n"
    files = {"a.ucf": cell() + block("isotropic", 2 * MEV), "a.mat": materials, "input": settings}
    x, y, z = spins[0]
    cubic = ((x + y) ** 4 + (x - y) ** 4) / 4 + z**4
    expected = (
        -3 * (10 + 2) - (0.6 * y + 0.8 * z) ** 2 - 5 / 2 * cubic - 3 * 0.05788381806 * 0.2 * x
    )
    for name in ("input", "a.ucf"):
        found = read_text(files[name], beside=files, name=name)
        assert energy(found, spins[:1]) == pytest.approx(expected)
    assert read_text(cell(), name="another.ucf").moments is None


def test_input_doubles_constants_and_turns_on_dipoles(read_text):
    settings = "material:unit-cell-file=couplings\nexchange:ab-initio\ndipole:solver=tensor\n"
    materials = material("exchange-matrix-1st-nn[1] = 5 !meV")
    with pytest.warns(UserWarning, match="endless"):
        found = read_text(cell("normalised-isotropic", "1"), materials, {"input": settings})
    assert found.dipoles
    assert found.bonds[0].exchange[0, 0] == pytest.approx(10)


def test_biquadratic_constants_of_materials(read_text):
    materials = material("biquadratic-exchange-matrix[1] = 4 !meV")
    found = read_text(cell() + block("normalised-isotropic", "0.5"), materials)
    assert [bond.exchange for bond in found.biquadratic] == pytest.approx([2] * 6)
    with pytest.warns(UserWarning, match="nearest neighbors"):
        found = read_text(cell(cells=[*CELLS, (1, 1, 0), (-1, -1, 0)]), materials)
    assert [bond.exchange for bond in found.biquadratic] == pytest.approx([4] * 6)


def test_constants_belong_to_pairs_of_materials(read_text):
    text = "3 3 3\n1 0 0\n0 1 0\n0 0 1\n2 2\n0 0 0 0 1\n1 .5 .5 .5 0\n2 normalised-isotropic\n"
    text += "0 0 1 0 0 0 1\n1 0 0 1 0 0 1\n"
    materials = material("exchange-matrix[1] = 9 !meV", "atomic-spin-moment = 2 !muB")
    materials += "material[2]:exchange-matrix[1] = -3 !meV\nmaterial[2]:exchange-matrix[2] = 7 !meV"
    found = read_text(text, materials)
    couplings = {bond[:2]: bond.exchange[0, 0] for bond in found.bonds}
    assert couplings == pytest.approx({(0, 1): -3, (1, 0): -3, (0, 0): 7})
    np.testing.assert_allclose(found.moments, [1.72, 2])


@pytest.mark.parametrize("line", ["exchange-matrix[1]=1 !meV", "temperature-rescaling-exponent=2"])
def test_what_is_set_aside_is_named(line, read_text):
    with pytest.warns(UserWarning, match=line[:15]):
        read_text(cell(), material(line))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        (cell("normalised-isotropic", "1"), None, "`materials` with exchange-matrix"),
        (cell(values="1.0"), None, "too large"),
        (cell("diagonal"), None, "diagonal"),
        (cell().replace("6 iso", "5 iso"), None, "more than its block"),
        (cell() + block("vectorial", f"0 0 {TEN}"), None, "not isotropic"),
        (cell("tensorial", tensor(z=f"-{TEN}"), OF_TB2J.format(3)), None, "single spin direction"),
        (cell().replace("0.0 0 0 0", "0.0 1 0 0"), "density = 1", r"no material\[2\]"),
        (f"{INPUT}create:crystal-structure = spinel", "density = 1", "spinel"),
        (f"{INPUT}exchange:interaction-range = 2", "density = 1", "interaction-range"),
        (f"{INPUT}exchange:function = RKKY", "density = 1", "exchange:function"),
        (INPUT, "density = 1\nmaterial[2]:density = 1", "2 materials"),
        (cell(), "uniaxial-anisotropy-constant = 1.0", "too large"),
        (cell(), "uniaxial-anisotropy-constant = 1.0 !K", "got !k"),
        (cell(), "uniaxial-anisotropy-direction = random", "random"),
        (cell(), "sixth-order-cubic-anisotropy-constant = 1e-24", "sixth-order-cubic"),
        (cell(), "kitaev-constant[1] = 1e-24", "kitaev-constant"),
        (cell(), "exchange-matrix-2nd-nn[1] = 1e-22", "2nd-nn"),
        (cell(), "uniaxial-anisotrpy-constant = 1e-24", "anisotrpy"),
        (cell(), "density = 0.5", "density"),
        (cell(), "non-magnetic", "non-magnetic"),
    ],
)
def test_refusals(text, line, message, read_text):
    with pytest.raises(ValueError, match=message):
        read_text(text, line and material(line))
