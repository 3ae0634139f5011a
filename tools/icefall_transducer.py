"""What icefall's LSTM transducer gives, at random weights, for the tests.

    git clone https://github.com/k2-fsa/icefall
    pip install torch lhotse
    python tools/icefall_transducer.py icefall tests/speech/hub/icefall.npz

Writes the tensors of a small network (``state/...``), a waveform, its features, logits for some
labels, and the labels that a greedy search of the reference's networks finds.
"""

import argparse
import pathlib
import sys
import types

import numpy as np

SIZE, HIDDEN, EXPANDED, JOINT, LABELS, LAYERS = 8, 12, 16, 10, 7, 2


def main() -> None:
    """Runs the reference."""
    parser = argparse.ArgumentParser(description="Outputs of the reference for the tests.")
    parser.add_argument("reference", type=pathlib.Path, help="its repository")
    parser.add_argument("output", type=pathlib.Path)
    parser.add_argument("--seed", type=int, default=5)
    options = parser.parse_args()
    import torch  # pyright: ignore[reportMissingImports]
    from lhotse import Fbank  # pyright: ignore[reportMissingImports]

    recipes = options.reference / "egs/librispeech/ASR"
    sys.path[:0] = [str(recipes / "pruned_transducer_stateless2")]
    sys.path[:0] = [str(recipes / "lstm_transducer_stateless")]
    # Of icefall's own helpers, which need much else, the networks take one function.
    helpers = types.ModuleType("icefall.utils")
    helpers.__dict__["is_jit_tracing"] = lambda: False
    sys.modules |= {"icefall": types.ModuleType("icefall"), "icefall.utils": helpers}
    from decoder import Decoder  # pyright: ignore[reportMissingImports]
    from joiner import Joiner  # pyright: ignore[reportMissingImports]
    from lstm import RNN  # pyright: ignore[reportMissingImports]

    torch.manual_seed(options.seed)
    network = torch.nn.ModuleDict(
        {
            "encoder": RNN(80, 4, SIZE, EXPANDED, HIDDEN, LAYERS),
            "decoder": Decoder(LABELS, SIZE, 0, 2),
            "joiner": Joiner(SIZE, SIZE, JOINT, LABELS),
        }
    ).eval()
    with torch.no_grad():
        for name, x in network.named_parameters():
            x.mul_(1 + 0.2 * torch.randn(x.shape))  # each scale and bias is of its own
            if name.endswith("bias"):
                x.add_(0.1 * torch.randn(x.shape))
        joiner = dict(network["joiner"].named_parameters())
        joiner["output_linear.weight"].mul_(12)  # so that the search says something
        joiner["output_linear.bias"][0] += 1.5  # the blank
        for x in network.parameters():
            x.copy_(x.half())  # a small file
        time = torch.arange(16000 * 0.83) / 16000
        tone = torch.sin(2 * np.pi * (300 + 900 * time) * time)
        waveform = 0.1 * tone + 0.01 * torch.randn(len(time))
        waveform = (waveform * 2**11).round() / 2**11
        features = torch.from_numpy(Fbank().extract(waveform[None].numpy(), 16000))[None]
        encoded = network["encoder"](features, torch.tensor([features.shape[1]]))[0]
        labels = torch.tensor([[0, 3, 1, 6]])
        predicted = network["decoder"](labels)
        logits = network["joiner"](encoded[:, :, None], predicted[:, None])
        said = [-1, 0]
        for frame in encoded[0]:
            after = network["decoder"](torch.tensor([said[-2:]]), need_pad=False)
            best = int(network["joiner"](frame[None, None], after).argmax())
            said += [best] if best else []
    np.savez_compressed(
        options.output,
        **{f"state/{name}": x.half().numpy() for name, x in network.state_dict().items()},
        waveform=waveform.numpy(),
        features=features[0].numpy(),
        labels=labels[:, 1:].numpy(),
        logits=logits.numpy(),
        found=np.array(said[2:]),
    )


if __name__ == "__main__":
    main()
