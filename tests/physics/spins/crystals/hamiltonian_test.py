import dataclasses

import numpy as np

from gossamer.physics.spins.crystals import Shell, with_shells
from gossamer.physics.spins.crystals.hamiltonian import describe, list_couplings

from .magnets import bravais, everything, layer, with_biquadratic


def rows(crystal):
    return [" ".join(line.split()) for line in describe(crystal).splitlines()]


def test_every_term_is_told():
    crystal = dataclasses.replace(
        with_biquadratic(with_shells("honeycomb", [Shell(3.0, axis=0.3, dmi=0.2)], axis=0.5), 0.7),
        cubic=np.array([0.1, -0.2]), moments=np.full(2, 3.0), field=np.array([0, 1.5, 0]),
        dipoles=True,
    )  # fmt: skip
    found = rows(crystal)
    assert found[0] == "2 sites, a layer; unit spins, each pair once, meV; J > 0 is ferromagnetic"
    assert "- sum_i mu_i h . S_i field h = (0, 1.5, 0) T" in found
    assert found[6].endswith("dipoles")
    assert "0.1905 3 3.1000 0.3000 0.2000" in found
    assert "0.1905 3 0.7000" in found
    assert "1 3 muB K = 0.5, easy axis n = (0, 0, 1) C = -0.2" in found
    assert "edges (" in describe(everything())


def test_a_missing_anisotropy_and_a_tiny_one_are_seen():
    assert rows(layer("square", 1.0))[-1] == "all not given none"
    assert rows(layer("square", 1.0, axis=-1e-6))[-1].endswith("-1e-06, hard axis n = (0, 0, 1)")
    assert "0.3300 2 1.0000 1.0e-05" in rows(with_shells("square", [Shell(1.0, axis=1e-5)]))


def test_different_couplings_at_one_distance_are_not_averaged():
    found = rows(bravais(np.eye(3), {(1, 0, 0): 1.0, (0, 1, 0): -1.0}))
    assert {"1.0000 1 -1.0000", "1.0000 1 1.0000"} <= set(found)


def test_long_tables_end_with_what_they_leave_out():
    chain = bravais(np.eye(3), {(n, 0, 0): 1 / n for n in range(1, 31)})
    assert "and 14 bonds up to 30.0000 nm, with |J| up to 0.0588" in rows(chain)


def test_the_table_of_couplings_has_each_pair_once():
    crystal = everything()
    head, *pairs = list_couplings(crystal)
    by_cell = {tuple(row[2:5]): dict(zip(head, row, strict=True)) for row in pairs}
    assert len(pairs) == len(by_cell) == 4
    assert by_cell[-1, -1, 0]["B_meV"] == 0.9
    assert by_cell[0, 0, 0]["Jxz_meV"] == crystal.bonds[0].exchange[0, 2]
