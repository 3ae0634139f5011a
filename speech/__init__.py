"""Speech recognition with Parakeet, Whisper, LSTM transducers and hybrids; `load` opens any.

Terms, beyond those of `core` and `core.quantization`:

    hybrid   an HMM recognizer, whose tied states (pdfs) a neural acoustic model scores
    trunk    a hybrid's network, reused as the frozen first part of a transducer's encoder
    packed   of a model: one safetensors file, whose weights may be quantized
    engine   in `pipeline`, a loaded recognizer with its search
    piece    a chunk of audio that a recognizer decodes in one pass
    side     one channel of a conversation
    moments  the mean and variance of a side's features, by which some models normalize
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
