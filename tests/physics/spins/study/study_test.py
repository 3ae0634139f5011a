"""What a study holds, that its parts do not depend on each other, and what its tables say."""

import csv
import dataclasses
import json

import jax
import numpy as np
import pytest

from gossamer.physics.spins.model.materials import find
from gossamer.physics.spins.study import study
from gossamer.physics.spins.study.study import Settings

VANADIUM = find("VSe2")


@pytest.mark.slow
def test_parts_of_a_study():
    parts = study.list_parts(VANADIUM, Settings(layers=(1, 2, 3)))
    curie = [name for name in parts if name.startswith("curie")]
    assert curie == [f"curie-{x}" for x in ("constant-1", "constant-2", "surface-2",
                                            "constant-3", "surface-3")]  # fmt: skip
    assert {"order-axis", "order-plane", "loop-layers-3", "quench-film"} <= set(parts)
    plane = study.list_parts(find("VSe2/plane"), Settings())
    assert set(plane) == {
        "order-axis",
        "order-plane",
        *(f"quench-{x}" for x in ("axis", "plane", "film")),
    }


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        # K(N) of surfaces at 1, 2 and 4 layers: 3, 0.5 and -0.75 meV, then -1.5, -0.25 and 0.375.
        (
            (3.0, -2.0),
            {
                *("curie-constant-1", "curie-constant-2", "curie-constant-4", "curie-surface-2"),
                *("loop-layers-1", "loop-layers-2", "loop-rate-4", "loop-rate-16"),
                *(f"loop-temperature-{factor}" for factor in (0.5, 0.75, 1.25)),
            },
        ),
        ((-1.5, 1.0), {"curie-surface-4", "loop-layers-4"}),
    ],
)
def test_each_part_has_an_easy_axis_of_its_own(numbers, expected):
    magnet = dataclasses.replace(VANADIUM, anisotropy=numbers[0], bulk_anisotropy=numbers[1])
    parts = study.list_parts(magnet, Settings(layers=(1, 2, 4)))
    assert {name for name in parts if name.startswith(("curie", "loop"))} == expected


@pytest.mark.slow
@pytest.mark.parametrize(("bulk", "films"), [(None, 0), (3.61, 0), (0.0, 2), (0.1, 2)])
def test_the_law_of_surfaces_is_followed_where_it_is_another(bulk, films):
    magnet = dataclasses.replace(VANADIUM, bulk_anisotropy=bulk)
    parts = study.list_parts(magnet, Settings(layers=(1, 2, 4)))
    assert sum(name.startswith("curie-surface") for name in parts) == films


@pytest.mark.release
def test_loops_of_a_film_reach_its_own_field():
    magnet = dataclasses.replace(VANADIUM, anisotropy=0.0, bulk_anisotropy=2.0)
    settings = Settings(layers=(1, 2), loop_size=3, loop_steps=400, temperature=30.0)
    part = study.list_parts(magnet, settings)["loop-layers-2"](jax.random.key(0))
    times = max(part["field"]) / (1.3 * magnet.switching_field(2))
    assert round(times, 6) in (1, 2, 3, 4)


@pytest.mark.release
def test_a_fast_loop_widens_until_it_closes(key):
    settings = Settings(layers=(1,), loop_size=6)
    part = study.list_parts(VANADIUM, settings)["loop-rate-16"](key)
    first, *_, last = part["magnetization"]
    assert max(part["field"]) > 1.5 * 1.3 * VANADIUM.switching_field()
    assert last == pytest.approx(first, abs=0.1)
    assert part["magnetization"][40] < -0.7
    assert part["rate"] == pytest.approx(1.3 * VANADIUM.switching_field() / 20 / 6)
    narrow = study.list_parts(VANADIUM, dataclasses.replace(settings, amplitude=60.0))
    with pytest.warns(UserWarning, match="does not close.*`--amplitude`"):
        narrow["loop-rate-16"](key)


@pytest.mark.release
def test_a_part_again_is_the_same_bits(tmp_path):
    settings = Settings(layers=(1, 2), loop_size=3, loop_steps=400, temperature=30.0, seed=3)
    name = "loop-layers-2"
    compute = study.list_parts(VANADIUM, settings)[name]
    part = study.run_part(name, compute, settings.seed)
    study.write_part(tmp_path, name, part)
    assert study.read_parts(tmp_path) == {name: part}
    assert not list(tmp_path.rglob("*.part"))
    again = study.run_part(name, compute, settings.seed)
    assert json.dumps(again) == json.dumps(part)
    other = study.run_part(name, compute, 4)
    assert other["magnetization"] != part["magnetization"]
    assert len(part["field"]) == len(part["magnetization"]) == len(part["dichroism"]) == 81
    assert part["rate"] == pytest.approx(1.3 * VANADIUM.switching_field() / 20 / 400)


def test_what_is_warned_about_is_kept():
    import warnings

    def compute(key: jax.Array):
        warnings.warn("careful", stacklevel=1)
        return {"value": 1.5}

    assert study.run_part("x", compute, 0) == {"value": 1.5, "notes": ["careful"]}


def test_tables(tmp_path, spin_parts):
    study.write_tables(spin_parts, tmp_path)
    for name, rows in (("curie", 3), ("order", 6), ("loops", 20)):
        with open(tmp_path / f"{name}.csv", newline="") as file:
            table = list(csv.DictReader(file))
        assert len(table) == rows
    with open(tmp_path / "curie.csv", newline="") as file:
        first = next(csv.DictReader(file))
    assert first["law"] == "constant"
    assert float(first["curie_K"]) == 320.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "match"),
    [
        ({"layers": (0,)}, "`layers` must be at least 1"),
        ({"sizes": (12,)}, "`sizes` must be at least two"),
        ({"sizes": (24, 12)}, "`sizes` must be at least two rising numbers"),
        ({"sizes": (12, 25)}, "multiple of 3"),
        ({"measurements": 5}, "`measurements` must be at least 20"),
        ({"temperature": 0.0}, "`temperature` must be positive"),
        ({"amplitude": 0.0}, "`amplitude` must be positive"),
    ],
)
def test_bad_settings(change, match):
    with pytest.raises(ValueError, match=match):
        study.check(VANADIUM, dataclasses.replace(Settings(), **change))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "value", "match"),
    [
        ("moment", 0.0, "`moment` must be positive"),
        ("moment", -1.0, "`moment` must be positive"),
        ("moment", np.nan, "`moment` must be positive"),
        ("bulk_moment", -1.0, "`bulk_moment` must be zero or more"),
        ("bulk_moment", np.nan, "`bulk_moment` must be zero or more"),
        ("magnetic_layers", 0, "`magnetic_layers` must be at least 1"),
        ("magnetic_layers", 2, "`bulk_moment`, the moment of further layers, is missing"),
        ("exchange", 0.0, "`exchange` must not be zero"),
        ("exchange", np.nan, "`exchange` of a model must be finite"),
        ("exchange", -1.0, "no collinear order"),
    ],
)
def test_bad_numbers(name, value, match):
    with pytest.raises(ValueError, match=match):
        study.check(dataclasses.replace(VANADIUM, **{name: value}), Settings())


def test_loops_below_the_transition():
    assert study.loop_temperature(VANADIUM, Settings()) == 300
    assert 20 < study.loop_temperature(find("CrI3"), Settings()) < 35
    assert study.loop_temperature(VANADIUM, Settings(temperature=5.0)) == 5


def test_order_has_its_name():
    parts = {"curie-constant-1": {}, "curie-constant-2": {"order": "antiferromagnetic"}}
    assert study.name_transition(parts) == "Curie or N\u00e9el"
