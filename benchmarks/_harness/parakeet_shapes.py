"""The tensors of a miniature Parakeet, for programs and tests that need no trained weights."""

SIZE, WIDE, CHANNELS, FILTERS, JOINER = 64, 96, 32, 16, 32
DURATIONS = 0, 1, 2, 3


def list_shapes(num_tokens: int, *, is_plain: bool) -> dict[str, tuple[int, ...]]:
    """The shapes in a model of two blocks, by name; a plain one has biases and no durations."""
    shapes: dict[str, tuple[int, ...]] = {"decoder.embedding.weight": (num_tokens, JOINER)}

    def add(name: str, *shape: int, has_bias: bool = True) -> None:
        shapes[f"{name}.weight"] = shape
        if has_bias:
            shapes[f"{name}.bias"] = shape[:1]

    for layer in 0, 2, 5:
        add(f"encoder.subsampling.layers.{layer}", CHANNELS, 1, 3, 3)
    for layer in 3, 6:
        add(f"encoder.subsampling.layers.{layer}", CHANNELS, CHANNELS, 1, 1)
    add("encoder.subsampling.linear", SIZE, CHANNELS * FILTERS // 8)
    add("encoder_projector", JOINER, SIZE)
    add("decoder.decoder_projector", JOINER, JOINER)
    add("joint.head", num_tokens + (0 if is_plain else len(DURATIONS)), JOINER)
    for layer in range(2):
        for part in "ih", "hh":
            shapes[f"decoder.lstm.weight_{part}_l{layer}"] = 4 * JOINER, JOINER
            shapes[f"decoder.lstm.bias_{part}_l{layer}"] = (4 * JOINER,)
        block = f"encoder.layers.{layer}"
        for name in "feed_forward1", "feed_forward2":
            add(f"{block}.{name}.linear1", WIDE, SIZE, has_bias=is_plain)
            add(f"{block}.{name}.linear2", SIZE, WIDE, has_bias=is_plain)
        for name in "feed_forward1", "feed_forward2", "self_att", "conv", "out":
            add(f"{block}.norm_{name}", SIZE)
        for name in "qkvo":
            add(f"{block}.self_attn.{name}_proj", SIZE, SIZE, has_bias=is_plain)
        add(f"{block}.self_attn.relative_k_proj", SIZE, SIZE, has_bias=False)
        add(f"{block}.conv.pointwise_conv1", 2 * SIZE, SIZE, 1, has_bias=is_plain)
        add(f"{block}.conv.depthwise_conv", SIZE, 1, 9, has_bias=is_plain)
        add(f"{block}.conv.pointwise_conv2", SIZE, SIZE, 1, has_bias=is_plain)
        add(f"{block}.conv.norm", SIZE)
        shapes |= {f"{block}.conv.norm.running_{name}": (SIZE,) for name in ("mean", "var")}
        shapes |= {f"{block}.self_attn.bias_{name}": (2, SIZE // 2) for name in "uv"}
    return shapes
