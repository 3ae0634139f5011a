"""The solvers' small eigenproblems run on one BLAS thread, whatever the user has set."""

import jax
import pytest

from gossamer.physics import excitons
from gossamer.physics.excitons import solver


@pytest.mark.release
def test_the_exciton_solver_limits_the_threads_only_during_its_call(
    count_blas_threads, monkeypatch
):
    inside, solve = [], solver._solve

    def watched(*arguments):
        solved = jax.block_until_ready(solve(*arguments))
        inside.append(count_blas_threads())
        return solved

    monkeypatch.setattr(solver, "_solve", watched)
    excitons.solve_exciton(excitons.find("WSe2/hBN"), basis=excitons.Basis(rotation=0))
    assert (set().union(*inside), count_blas_threads()) == ({1}, {2})
