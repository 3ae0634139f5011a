"""Records what compressed-tensors makes of a matrix, for the tests of the 4-bit GPU formats.

pip install compressed-tensors
python tools/compressed_tensors_digests.py
"""

# pyright: reportMissingImports=false
import json
import runpy
from pathlib import Path

import compressed_tensors
import torch
from compressed_tensors.quantization import dequantize, preset_name_to_scheme, quantize
from compressed_tensors.quantization.utils import calculate_qparams, generate_gparam

FOLDER = Path(__file__).parents[1] / "tests/core/quantization/formats"
SCHEMES = {"int4": "W4A16", "mxfp4": "MXFP4A16", "nvfp4": "NVFP4A16"}


def main() -> None:
    """Writes the digests of each format's arrays."""
    cases = runpy.run_path(str(FOLDER / "gpu_formats_cases.py"))
    weight = torch.from_numpy(cases["draw_weight"]())
    digests = {"version": compressed_tensors.__version__, "weight": cases["digest"](weight)}
    for name, scheme in SCHEMES.items():
        arguments = preset_name_to_scheme(scheme, ["Linear"]).weights
        assert arguments is not None
        assert arguments.group_size is not None
        groups = weight.unflatten(1, (-1, arguments.group_size))
        if name == "int4":
            arguments = arguments.model_copy(update={"scale_dtype": torch.bfloat16})
        global_scale = generate_gparam(*weight.aminmax()) if name == "nvfp4" else None
        lowest, highest = groups.aminmax(dim=-1)
        scales, _ = calculate_qparams(lowest, highest, arguments, global_scale=global_scale)
        # The formats are symmetric, so there is no zero point, which the annotation does not allow.
        values = quantize(weight, scales, None, arguments, global_scale=global_scale)  # pyright: ignore[reportArgumentType]
        floats = dequantize(values, scales, None, arguments, global_scale=global_scale)
        arrays = {"values": values, "scales": scales, "floats": floats}
        if global_scale is not None:
            arrays["global_scale"] = global_scale
        digests[name] = {key: cases["digest"](array) for key, array in arrays.items()}
    text = json.dumps(digests, indent=1) + "\n"
    (FOLDER / "gpu_formats_digests.json").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
