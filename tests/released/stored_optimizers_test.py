"""Stored states of distributed optimizers give their stored outputs, and training continues."""

from pathlib import Path

import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.replicas.node_mark import PER_NODE
from gossamer.core.runs import checkpoint

from . import stored_optimizers

ROUNDING = 1e-5  # of outputs near 1, on another processor


def restore(name, program):
    """Returns the stored state of a program, after checking its outputs."""
    folder = Path("optimizers", name).absolute()
    if name.startswith("fit"):
        found = checkpoint.restore(folder / "checkpoints", program.first_state)
        assert found is not None
        state = found[1]
    else:
        state = gossamer.from_checkpoint(folder / "checkpoint", program.first_state)
    outputs = np.load(folder / "outputs.npy")
    np.testing.assert_allclose(program.predict(state), outputs, atol=ROUNDING)
    return state


@pytest.mark.sampled(0, 3)
@pytest.mark.parametrize("name", [x for x in stored_optimizers.NAMES if "dblstm" not in x])
def test_a_stored_state_gives_its_outputs_and_trains_on(name, unpack):
    unpack("optimizers-0.10.0", odd=False)
    program = stored_optimizers.create(name, **({"order": "awc"} if "dpsgd" in name else {}))
    outputs = program.predict(stored_optimizers.advance(program, restore(name, program)))
    before, after = (np.load(Path("optimizers", name, f"{x}outputs.npy")) for x in ("", "later_"))
    # `muloco` now keeps its quantization error in the local parameters, which changes up to a tenth
    # of the further movement. With one bit, another processor may flip a sign.
    share = 0.15 if "muloco" in name else 0.02 if "one_bit" in name else 1e-4
    assert np.linalg.norm(outputs - after) < share * np.linalg.norm(before - after)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", stored_optimizers.NAMES_OF_0_11)
def test_a_state_with_skip_counts_gives_its_outputs_and_trains_on(name, unpack):
    unpack("optimizers-0.11.0", odd=False)
    program = stored_optimizers.create(name)
    outputs = program.predict(stored_optimizers.advance(program, restore(name, program)))
    # Another processor may give a change the next code of four bits.
    later_outputs = np.load(Path("optimizers", name, "later_outputs.npy"))
    np.testing.assert_allclose(outputs, later_outputs, atol=2e-3)


@pytest.mark.slow
def test_training_continues_from_the_mean_model_of_the_older_layout(unpack):
    unpack("optimizers-0.10.0", odd=False)
    program = stored_optimizers.create("nodes-dpsgd", order="awc")
    params, opt_state = restore("nodes-dpsgd", program)
    assert gossamer.count_skipped(opt_state).tolist() == [0, 0]
    # As if the last automatic average were some steps old.
    stale = optax.tree.scale(0.5, params)
    offsets = {x: opt_state.node_offsets[x][PER_NODE].value + stale[x][None] for x in params}
    older = {
        "node_optimizer": opt_state.node_optimizer,
        "node_steps": opt_state.node_steps,
        "node_offsets": {name: {PER_NODE: x} for name, x in offsets.items()},
    }
    params, opt_state = gossamer.from_checkpoint((stale, older), program.first_state)
    assigned = gossamer.mean_model(params, opt_state), opt_state
    outputs = program.predict(stored_optimizers.advance(program, assigned))
    np.testing.assert_allclose(
        outputs, np.load("optimizers/nodes-dpsgd/later_outputs.npy"), atol=1e-4
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nodes-dblstm", "fit-dblstm"])
def test_an_output_layer_that_had_muon_goes_on_with_steps_of_adamw(name, unpack):
    unpack("optimizers-0.10.0", odd=False)
    program = stored_optimizers.create(name)
    state = restore(name, program)
    kernels = []
    for each in state, stored_optimizers.advance(program, state):
        params = gossamer.average(each.params) if "fit" in name else gossamer.mean_model(*each)
        kernels.append(params["params"]["states"]["kernel"])
    # AdamW's steps are at most about three times the learning rate of 1e-2 here, and the outer
    # momentum of 0.6 can multiply them by 2.5.
    assert 0.01 < np.abs(kernels[1] - kernels[0]).max() / stored_optimizers.STEPS < 0.075


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", ["fit-dblstm", "nodes-dblstm"])
def test_matrix_axes_reproduce_muon_for_an_output_layer(name, unpack):
    unpack("optimizers-0.10.0", odd=False)
    params, apply = stored_optimizers.create_model("dblstm")
    # Only under `per_node` does the default see the model's matmuls.
    model = (apply, stored_optimizers.BATCH) if name.startswith("nodes") else ()
    found = gossamer.find_matrices(params, *model)

    def matrix_axes(name, shape):
        is_output = name.endswith("states/kernel")
        return optax.contrib.MuonDimensionNumbers() if is_output else found(name, shape)

    program = stored_optimizers.create(name, matrix_axes=matrix_axes)
    state = stored_optimizers.advance(program, program.first_state)
    # Another processor may give a change the next code of four bits.
    outputs = np.load(Path("optimizers", name, "outputs.npy"))
    np.testing.assert_allclose(program.predict(state), outputs, atol=2e-3)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nodes-dpsgd", "pmap-dpsgd"])
def test_the_order_awc_reproduces_the_earlier_default(name, unpack):
    unpack("optimizers-0.10.0", odd=False)
    program = stored_optimizers.create(name, order="awc")
    state = stored_optimizers.advance(program, program.first_state)
    outputs = np.load(Path("optimizers", name, "outputs.npy"))
    np.testing.assert_allclose(program.predict(state), outputs, atol=ROUNDING)
