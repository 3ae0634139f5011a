import numpy as np
import pytest

from gossamer.physics.spins.crystals import saved_runs

from .magnets import layer


@pytest.mark.slow
def test_damaged_files_and_those_of_other_runs_are_computed_again(key, tmp_path):
    def run(exchange, folder):
        (block,) = saved_runs.prepare(
            layer("square", exchange, ising=True), (1, 1, 1), [(4, 4, 1)], 1e-4
        )
        return saved_runs.Runner(key, folder, None).run("a", block, np.array([30.0]), 2, 20).energy

    run(2.0, tmp_path)
    expected = run(1.0, None)
    np.testing.assert_array_equal(run(1.0, tmp_path), expected)
    (path,) = tmp_path.iterdir()
    path.write_bytes(path.read_bytes()[:300])
    np.testing.assert_array_equal(run(1.0, tmp_path), expected)
