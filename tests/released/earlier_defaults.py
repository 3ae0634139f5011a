"""Models that release 0.10.0 quantized with defaults that have changed since.

defaults/NAME.safetensors    the packed file of each function in `FUNCTIONS`
defaults/NAME.npz            its outputs in training; for "fused" also the exported weights
defaults/bfloat16.*          a state of `straight_through`, and the outputs of its packed model
defaults/dropout.*           a packed NNX model, and its outputs in evaluation mode
defaults/calibration         the `checkpoints` of `quantize_pretrained`; beside it the result

Activations stay in float where possible, so that all processors agree.
"""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx, serialization

import gossamer

WIDTH, EXPERTS, RANK = 64, 16, 16
INPUTS = np.random.default_rng(0).normal(size=(8, WIDTH)).astype(np.float32)
UNITS = np.float32([1000] + [1] * (WIDTH - 1))  # of the input features of `uneven`
BATCHES = list(np.random.default_rng(2).normal(size=(3, 64, WIDTH)).astype(np.float32))


def route(params, x):
    scores, chosen = jax.lax.top_k(x @ params["router"], 2)
    gates = (jax.nn.one_hot(chosen, EXPERTS) * jax.nn.softmax(scores)[..., None]).sum(1)
    return jnp.einsum("te,teo->to", gates, jnp.einsum("ti,eio->teo", x, params["experts"]))


def adapt(params, x):
    return x @ params["kernel"] + x @ params["lora_a"] @ params["lora_b"]


def attend(params, x):
    query, key, value = (x @ params[name] for name in ("q_proj", "k_proj", "v_proj"))
    return jax.nn.softmax(query @ key.T) @ value


def uneven(params, x):
    return (x * UNITS[None]) @ params["kernel"]


def scale_outputs(params, x):
    return x @ params["kernel"] * params["scale"][None]


FUNCTIONS = {"router": route, "lora": adapt, "fused": attend, "uneven": uneven}


def draw_params(name):
    """The float parameters of a function in `FUNCTIONS`, or of "bfloat16"."""
    generator = np.random.default_rng(1)

    def draw(*shape, spread=0.1):
        return jnp.asarray(generator.normal(0, spread, shape), jnp.float32)

    if name == "router":
        return {"router": draw(WIDTH, EXPERTS), "experts": draw(EXPERTS, WIDTH, 4)}
    if name == "lora":
        kernel = draw(WIDTH, WIDTH)
        return {"kernel": kernel, "lora_a": draw(WIDTH, RANK), "lora_b": draw(RANK, WIDTH)}
    if name == "fused":
        spreads = {"q_proj": 0.04, "k_proj": 0.06, "v_proj": 0.02}
        return {name: draw(WIDTH, 16, spread=spread) for name, spread in spreads.items()}
    if name == "uneven":
        return {"kernel": draw(WIDTH, 16) / UNITS[:, None]}
    return {"kernel": draw(WIDTH, 16).astype(jnp.bfloat16), "scale": jnp.ones(16, jnp.bfloat16)}


class Regularized(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.hidden = nnx.Linear(WIDTH, 16, rngs=rngs)
        self.norm = nnx.BatchNorm(16, momentum=0.5, rngs=rngs)
        self.dropout = nnx.Dropout(0.3, rngs=rngs)

    def __call__(self, x):
        return self.dropout(self.norm(self.hidden(x)))


def create_optimizer():
    return gossamer.straight_through(optax.adam(1e-2), scale_outputs, INPUTS)


def take_step(optimizer, params, opt_state):
    """One step of `scale_outputs` towards outputs of one."""
    gradients = jax.grad(lambda params: jnp.mean((scale_outputs(params, INPUTS) - 1) ** 2))(params)
    updates, opt_state = optimizer.update(gradients, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


def calibrate(checkpoints):
    def dense(params, x):
        return x @ params["q_proj"]

    params = {"q_proj": draw_params("fused")["q_proj"]}
    options = {"logits": False, "show_progress": False, "activation_bits": 32, "mixed": False}
    return gossamer.quantize_pretrained(dense, params, BATCHES, checkpoints=checkpoints, **options)


def write():
    """Writes the folder `defaults`."""
    folder = Path("defaults")
    folder.mkdir()
    for name, function in FUNCTIONS.items():
        policy = gossamer.nvfp4() if name == "fused" else gossamer.low_bits(activation_bits=32)
        model, params = gossamer.quantize(function, policy), draw_params(name)
        results = {"outputs": jax.jit(model)(params, INPUTS)}
        gossamer.pack_model(model, params).save(folder / f"{name}.safetensors")
        if name == "fused":
            for path, weight in gossamer.quantized_weights(model, params).items():
                results[f"{path}/values"] = np.float32(weight.values)
                results[f"{path}/scales"] = np.float32(weight.scales)
                results[f"{path}/global_scale"] = weight.global_scale
        np.savez(folder / f"{name}.npz", **results)

    optimizer, params = create_optimizer(), draw_params("bfloat16")
    state = params, optimizer.init(params)
    step = jax.jit(lambda state: take_step(optimizer, *state))
    state = step(step(state))
    (folder / "bfloat16.msgpack").write_bytes(serialization.to_bytes(state))
    small = gossamer.pack_model(optimizer, state[1])
    np.savez(folder / "bfloat16.npz", outputs=small(INPUTS))

    module = gossamer.quantize(Regularized(), activation_bits=32)
    module(INPUTS + 1)  # moves the batch statistics
    module.eval()
    gossamer.pack_model(module).save(folder / "dropout.safetensors")
    np.savez(folder / "dropout.npz", outputs=module(INPUTS))

    np.savez(folder / "calibration.npz", outputs=calibrate(folder / "calibration")(INPUTS))
