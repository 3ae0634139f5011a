"""The names that readers need without JAX: in a `policy_description`, and of the files with one."""

QUANTIZERS = "quantizers"  # the description's entry in a header
CUSTOM = "custom"  # the name of a policy that has none, and the kind of a user's quantizer

LAYERS_FORMAT = "gossamer-quantized-layers-1"
# The speech models' own files hold the same variables, beside a configuration and a vocabulary.
_SPEECH_FORMATS = (
    *(f"gossamer-recognizer-{n}" for n in (1, 2, 3, 4)),
    *(f"gossamer-language-model-{n}" for n in (1, 2, 3)),
    *(f"gossamer-hybrid-{n}" for n in (1, 2)),
)
LAYERS_FORMATS = *_SPEECH_FORMATS, LAYERS_FORMAT  # all that `packed_layers.load` accepts
