"""What the reference of MLPerf's transducer gives, at random weights, for the tests.

    git clone https://github.com/mlcommons/inference
    pip install torch librosa
    python tools/mlperf_transducer.py inference/retired_benchmarks/speech_recognition/rnnt/pytorch \
        tests/speech/hub/mlperf.npz

Writes the tensors of a small network (``state/...``), a waveform, its features, the vectors of the
encoder, logits for some labels, and the labels that the greedy decoder of the reference finds.
"""

import argparse
import pathlib
import sys

import numpy as np

HIDDEN, PREDICTOR, JOINT, MELS = 12, 8, 16, 8


def main() -> None:
    """Runs the reference."""
    parser = argparse.ArgumentParser(description="Outputs of the reference for the tests.")
    parser.add_argument("reference", type=pathlib.Path, help="its folder rnnt/pytorch")
    parser.add_argument("output", type=pathlib.Path)
    parser.add_argument("--seed", type=int, default=5)
    options = parser.parse_args()
    sys.path.insert(0, str(options.reference))
    import decoders  # pyright: ignore[reportMissingImports]
    import model_separable_rnnt  # pyright: ignore[reportMissingImports]
    import torch  # pyright: ignore[reportMissingImports]
    from parts import features  # pyright: ignore[reportMissingImports]

    torch.manual_seed(options.seed)
    featurizer = features.FilterbankFeatures(
        sample_rate=16000, window="hann", n_fft=512, nfilt=MELS, pad_to=0, frame_splicing=3
    )
    sizes = {
        "encoder_n_hidden": HIDDEN,
        "encoder_pre_rnn_layers": 2,
        "encoder_stack_time_factor": 2,
        "encoder_post_rnn_layers": 3,
        "pred_n_hidden": PREDICTOR,
        "pred_rnn_layers": 2,
        "forget_gate_bias": 1.0,
        "rnn_type": "lstm",
        "dropout": 0.32,
        "joint_n_hidden": JOINT,
    }
    network = model_separable_rnnt.RNNT(
        sizes, num_classes=29, no_featurizer=True, in_features=3 * MELS
    ).eval()
    with torch.no_grad():
        for x in network.parameters():
            x.mul_(6)  # so that the greedy decoder says something
        network.joint.net[-1].bias[-1] += 7  # the blank
        time = torch.arange(16000 * 0.83) / 16000
        waveform = 0.1 * torch.sin(2 * np.pi * (300 + 900 * time) * time) + 0.01 * torch.randn(
            len(time)
        )
        waveform = (waveform * 2**11).round() / 2**11  # a small file
        length = torch.tensor([len(waveform)])
        extracted = featurizer((waveform[None], length))
        inputs = extracted.permute(2, 0, 1)
        encoded, lengths = network.encoder(inputs, featurizer.get_seq_len(length))
        labels = torch.tensor([[3, 0, 27]])
        start, state = network.prediction(None)
        after, _ = network.prediction(labels, state)
        logits = network.joint(encoded, torch.cat([start, after], 1))
        decoder = decoders.ScriptGreedyDecoder(28, torch.jit.script(network))
        decoded_labels = decoder(inputs, featurizer.get_seq_len(length))[2][0]
    prefix = "audio_preprocessor.featurizer."
    state = network.state_dict() | {
        prefix + "fb": featurizer.fb,
        prefix + "window": featurizer.window,
    }
    np.savez_compressed(
        options.output,
        **{f"state/{name}": x.numpy() for name, x in state.items()},
        waveform=waveform.numpy(),
        features=extracted[0].T.numpy(),
        labels=labels.numpy(),
        logits=logits.numpy(),
        found=decoded_labels,
    )
    print(f"{encoded.shape[1]} frames, {lengths.tolist()}; found {decoded_labels}")


if __name__ == "__main__":
    main()
