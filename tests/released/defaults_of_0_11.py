"""Models that release 0.11.0 quantized with defaults that have changed since, or were new then.

defaults/NAME.safetensors    the packed file of each model in `MODELS`
defaults/NAME.npz            its outputs in training; since 0.12.0 also those of the packed file,
                             which differ where a merged adapter had dropout
defaults/optimizer.*         a state of `straight_through` with an adapter, and its packed outputs

Activations stay in float where possible, so that all processors agree.
"""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import serialization

import gossamer

WIDTH, EXPERTS = 64, 16
INPUTS = np.random.default_rng(0).normal(size=(4, WIDTH)).astype(np.float32)
UNITS = np.float32([1000] + [1] * (WIDTH - 1))  # of the input features of `uneven`


def dense(params, x):
    return x @ params["kernel"]


def adapt(params, x):
    return x @ params["kernel"] + x @ params["lora_a"] @ params["lora_b"]


def adapt_with_dropout(params, x):
    keep = jax.random.bernoulli(jax.random.key(0), 0.75, x.shape)
    return x @ params["kernel"] + jnp.where(keep, x / 0.75, 0) @ params["lora_a"] @ params["lora_b"]


def route(params, x):
    scores, chosen = jax.lax.top_k(x @ params["router"], 2)
    gates = (jax.nn.one_hot(chosen, EXPERTS) * jax.nn.softmax(scores)[..., None]).sum(1)
    experts = params["experts"].reshape(EXPERTS, WIDTH, -1)
    return jnp.einsum("te,teo->to", gates, jnp.einsum("ti,eio->teo", x, experts))


def uneven(params, x):
    return (x * UNITS[None]) @ params["kernel"]


def narrow(params, x):
    return jnp.einsum("sti,sio->sto", jnp.stack([x * UNITS[None]] * 4), params["kernel"])


def drop_connections(params, x):
    keep = jax.random.bernoulli(jax.random.key(0), 0.75, params["kernel"].shape)
    return x @ jnp.where(keep, params["kernel"] / 0.75, 0)


def draw(seed, *shape):
    return np.random.default_rng(seed).normal(0, 0.1, shape).astype(np.float32)


def with_adapter(rank):
    factors = {"lora_a": draw(2, WIDTH, rank), "lora_b": draw(3, rank, 32)}
    return {"kernel": draw(1, WIDTH, 32), **factors}


def weights_only():
    return gossamer.low_bits(activation_bits=32)


ROUTER = {"router": draw(1, WIDTH, EXPERTS)}
# Each is a function, its parameters, and what makes its policy.
MODELS = {
    "activations": (dense, {"kernel": draw(1, WIDTH, 16)}, lambda: None),
    "nvfp4": (dense, {"kernel": draw(1, WIDTH, 16)}, gossamer.nvfp4),
    "lora": (adapt, with_adapter(16), weights_only),
    "lora_q4_0": (adapt, with_adapter(16), gossamer.q4_0),
    "lora_high_rank": (adapt, with_adapter(24), gossamer.q4_0),
    "lora_dropout": (adapt_with_dropout, with_adapter(4), gossamer.q4_0),
    "router": (route, ROUTER | {"experts": draw(2, EXPERTS, WIDTH, 8)}, weights_only),
    "joined_router": (route, ROUTER | {"experts": draw(2, EXPERTS * WIDTH, 8)}, weights_only),
    "uneven": (uneven, {"kernel": draw(1, WIDTH, 16) / UNITS[:, None]}, weights_only),
    "narrow": (narrow, {"kernel": draw(1, 4, WIDTH, 4) / UNITS[:, None]}, weights_only),
    "unused": (uneven, {"kernel": draw(1, WIDTH, 16) * (UNITS[:, None] == 1)}, weights_only),
    "causal": (dense, {"kernel": np.triu(draw(1, WIDTH, WIDTH))}, weights_only),
    "dropconnect": (drop_connections, {"kernel": draw(1, WIDTH, 16)}, weights_only),
}


def create_optimizer(**options):
    return gossamer.straight_through(optax.sgd(1e-2), adapt, INPUTS, **options)


def write():
    """Writes the folder `defaults`."""
    folder = Path("defaults")
    folder.mkdir()
    for name, (function, params, make_policy) in MODELS.items():
        model = gossamer.quantize(function, make_policy())
        outputs = jax.jit(model)(params, INPUTS)
        packed = gossamer.pack_model(model, params)
        packed.save(folder / f"{name}.safetensors")
        np.savez(folder / f"{name}.npz", outputs=outputs, packed=packed(INPUTS))

    optimizer, params = create_optimizer(), with_adapter(16)
    gradients = jax.grad(lambda params: adapt(params, INPUTS).var())(params)
    _, state = jax.jit(optimizer.update)(gradients, optimizer.init(params), params)
    (folder / "optimizer.msgpack").write_bytes(serialization.to_bytes(state))
    np.savez(folder / "optimizer.npz", outputs=gossamer.pack_model(optimizer, state)(INPUTS))
