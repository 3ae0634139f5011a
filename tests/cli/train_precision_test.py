"""`--precision` reaches the loss that each command trains."""

import jax
import pytest

from gossamer.cli import train
from gossamer.cli.main import main
from gossamer.core.jax_tools.jaxprs import walk
from gossamer.core.training import runner
from gossamer.vision import classifier, experiment


class Stopped(BaseException):
    """Ends a command where its training would begin."""


@pytest.mark.release
@pytest.mark.parametrize(
    "words",
    [
        "transducer demo --model.encoder-layers 1 --model.encoder-size 8",
        "language-model --model.size 8",
        "translation --model tiny",
    ],
)
def test_a_command_trains_float32_weights_with_bfloat16_matmuls(words, tmp_path, monkeypatch):
    tasks = []

    def stop(task, *arguments, **options):
        tasks.append(task)
        raise Stopped

    monkeypatch.setattr(runner, "train", stop)
    options = "--precision", "bfloat16", "--learners", "1", "--run", str(tmp_path / "run")
    with pytest.raises(Stopped):
        main(["train", *words.split(), *options])
    (task,) = tasks
    batch = jax.tree.map(lambda x: x[0], next(iter(task.batches)))
    trace = jax.make_jaxpr(task.loss, return_shape=True)
    jaxpr, (loss, _) = trace(task.params, batch, jax.random.key(0))
    assert {x.dtype.name for x in jax.tree.leaves((task.params, loss))} == {"float32"}
    dtypes = {x.invars[0].aval.dtype.name for x in walk(jaxpr) if x.primitive.name == "dot_general"}
    assert "bfloat16" in dtypes


@pytest.mark.parametrize("flag", ["--precision", "--network.precision"])
def test_a_quantized_image_network_gets_the_precision(flag, tmp_path, monkeypatch):
    networks = []

    def stop(config, *arguments, **options):
        networks.append(classifier.create_network(config.network, 10))
        raise Stopped

    monkeypatch.setattr(experiment, "train", stop)
    monkeypatch.setattr(train, "offer_devices", lambda *_: None)  # JAX has started already
    with pytest.raises(Stopped):
        main(["train", "vision", "--quantize", "int4", flag, "bfloat16", "--run", str(tmp_path)])
    (network,) = networks
    assert network.policy is not None
    assert network.options.dtype == "bfloat16"
