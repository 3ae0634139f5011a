import pytest

from gossamer.core.quantization.pretrained.version import QUANTIZER_VERSION
from gossamer.speech.recognizers.parakeet import cached, quantized_weights
from gossamer.speech.recognizers.parakeet.checkpoint import open_checkpoint

from ....held_results import holding


@pytest.mark.release
def test_a_miniature_gets_the_codes_of_the_numbers_in_its_key(parakeets):
    params = quantized_weights.load(open_checkpoint(parakeets["tdt"]), 4)
    name = f"parakeet-{QUANTIZER_VERSION}-{cached.RECIPE_VERSION}"
    holding.check_weights(name, params)
