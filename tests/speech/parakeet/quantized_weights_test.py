import pytest

from gossamer.core.quantization.pretrained.version import QUANTIZER_VERSION
from gossamer.speech.hub.parakeet_files import open_checkpoint
from gossamer.speech.parakeet import quantized_weights

from ...held_results import holding


@pytest.mark.slow
def test_a_miniature_gets_the_codes_of_the_numbers_in_its_key(parakeets):
    params = quantized_weights.load(open_checkpoint(parakeets["tdt"]), 4)
    name = f"parakeet-{QUANTIZER_VERSION}-{quantized_weights.RECIPE_VERSION}"
    holding.check_weights(name, params)
