"""Ready recognizers: each joins a network, a search and a file format into a `pipeline` engine.

    families      which kind of recognizer a model's name or file means, and how it opens
    transducer    the papers' RNN-T, and users' own Linen or NNX transducers
    whisper       Whisper from the hub
    parakeet      Parakeet from the hub
    model_files   `speech.save` and `speech.load_trainable`
    deployment    exports for machines without gossamer

This file imports nothing, because the bundled models must start without JAX.
"""
