"""Studies of magnets that release 0.1.0 left after their first part."""

from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.physics.spins.study import study


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the run in .* continues under other versions:UserWarning")
@pytest.mark.parametrize(
    ("archive", "options", "following", "temperature"),
    [
        ("physics", "--layers 1,2 --run runs/spins", "curie-constant-2", 487.5),
        # Its loops are at 300 K, where those of a new run are at 31 K.
        ("cri3", "--material CrI3 --layers 1 --run runs/cri3", "order-axis", 41.5),
    ],
)
def test_finished_parts_stay(archive, options, following, temperature, unpack, monkeypatch):
    unpack(archive)
    started = []

    def interrupt(name, compute, seed):
        started.append(name)
        raise KeyboardInterrupt

    monkeypatch.setattr(study, "run_part", interrupt)
    words = f"--sizes 6 12 --measurements 40 --loop-steps 5 {options}".split()
    assert main(["spins", *words]) == 130
    assert started == [following]
    (part,) = study.read_parts(Path(words[-1])).values()
    assert round(part["temperature"], 1) == temperature  # K
