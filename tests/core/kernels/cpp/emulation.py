"""Compiles the kernels for other processors: vectors by SIMDe, and AMX by emulated_amx.h."""

import platform
import shutil
from pathlib import Path

import pytest

AMX = Path(__file__).with_name("emulated_amx.h")
ARM = "#include <simde/arm/neon.h>\n"
# With what SIMDe 0.7 lacks. The instructions of AVX-VNNI are those of VNNI in another encoding.
X86 = """
#include <simde/x86/avx512.h>
#undef _mm512_madd_epi16
#define _mm512_madd_epi16 add_pairs
#define FIRST(a) simde_mm512_castsi512_si256(a)
#define SECOND(a) simde_mm512_extracti64x4_epi64(a, 1)
static simde__m512i add_pairs(simde__m512i a, simde__m512i b) {
  return simde_mm512_inserti64x4(
      simde_mm512_castsi256_si512(simde_mm256_madd_epi16(FIRST(a), FIRST(b))),
      simde_mm256_madd_epi16(SECOND(a), SECOND(b)), 1);
}
#undef _mm512_dpwssd_epi32
#define _mm512_dpwssd_epi32(sums, a, b) simde_mm512_add_epi32(sums, add_pairs(a, b))
#define _mm256_dpwssd_avx_epi32(sums, a, b) _mm256_add_epi32(sums, _mm256_madd_epi16(a, b))
#define _mm256_dpbusd_avx_epi32 simde_mm256_dpbusd_epi32
"""


def prepare_emulation(name, folder):
    """Writes headers that stand in for the compiler's; returns its options for the set `name`."""
    if shutil.which("c++") is None or not Path("/usr/include/simde").exists():
        pytest.skip("needs a C++ compiler and SIMDe (libsimde-dev)")
    if name == "amx" and platform.machine() != "x86_64":
        pytest.skip("needs the system calls of x86")
    header, text = ("arm_neon.h", ARM) if name == "dotprod" else ("immintrin.h", X86)
    if name == "amx":
        text += f'#include "{AMX}"\n'
    (folder / header).write_text(f"#define SIMDE_ENABLE_NATIVE_ALIASES\n{text}")
    return [f"-I{folder}", f"-D{name.upper()}"]
