"""Some of NVIDIA's GPUs, described well enough to compile for them and to count their kernels."""

import dataclasses
from collections.abc import Mapping


@dataclasses.dataclass(frozen=True)
class Gpu:
    """Nominal figures of a GPU, without sparsity."""

    name: str
    capability: tuple[int, int]
    bytes_per_second: float
    # By the dtype of the operands; "f32" is without tensor cores.
    operations_per_second: Mapping[str, float]
    sizes: str  # fields of XLA's `GpuDeviceInfoProto`

    @property
    def half_dtype(self) -> str:
        """The 16-bit float that its tensor cores multiply; bfloat16 came with Ampere."""
        return "bfloat16" if self.capability >= (8, 0) else "float16"

    def target_config(self) -> str:
        """Returns a `GpuTargetConfigProto` of XLA, as text."""
        major, minor = self.capability
        # Colab compiles for the older ones with CUDA 12, so their version is left open.
        runtime = "runtime_version { major: 13 }" if major >= 9 else ""
        return f"""
            platform_name: "CUDA"
            device_description_str: "{self.name}"
            {runtime}
            dnn_version_info {{ major: 9 minor: 10 }}
            gpu_device_info {{
              cuda_compute_capability {{ major: {major} minor: {minor} }}
              memory_bandwidth: {self.bytes_per_second:.0f}
              threads_per_warp: 32  threads_per_block_limit: 1024  shared_memory_per_block: 49152
              registers_per_block_limit: 65536  registers_per_core_limit: 65536
              block_dim_limit_x: 2147483647  block_dim_limit_y: 65535  block_dim_limit_z: 65535
              {self.sizes}
            }}"""


T4 = Gpu(
    "Tesla T4",
    (7, 5),
    320e9,
    {"s8": 130e12, "bf16": 8.1e12, "f16": 65e12, "tf32": 8.1e12, "f32": 8.1e12},
    """core_count: 40  fpus_per_core: 64  clock_rate_ghz: 1.59  threads_per_core_limit: 1024
    device_memory_size: 16000000000  l2_cache_size: 4194304
    shared_memory_per_block_optin: 65536  shared_memory_per_core: 65536""",
)
A100 = Gpu(
    "NVIDIA A100-SXM4-40GB",
    (8, 0),
    1.555e12,
    {"s8": 624e12, "bf16": 312e12, "f16": 312e12, "tf32": 156e12, "f32": 19.5e12},
    """core_count: 108  fpus_per_core: 64  clock_rate_ghz: 1.41  threads_per_core_limit: 2048
    device_memory_size: 42000000000  l2_cache_size: 41943040
    shared_memory_per_block_optin: 166912  shared_memory_per_core: 167936""",
)
H100 = Gpu(
    "NVIDIA H100 80GB HBM3",
    (9, 0),
    3.35e12,
    {"s8": 1979e12, "bf16": 989e12, "f16": 989e12, "tf32": 495e12, "f32": 67e12},
    """core_count: 132  fpus_per_core: 128  clock_rate_ghz: 1.98  threads_per_core_limit: 2048
    device_memory_size: 85000000000  l2_cache_size: 52428800
    shared_memory_per_block_optin: 232448  shared_memory_per_core: 233472""",
)
L4 = Gpu(
    "NVIDIA L4",
    (8, 9),
    300e9,
    {"s8": 242e12, "bf16": 121e12, "f16": 121e12, "tf32": 60e12, "f32": 30.3e12},
    """core_count: 58  fpus_per_core: 128  clock_rate_ghz: 2.04  threads_per_core_limit: 1536
    device_memory_size: 23000000000  l2_cache_size: 50331648
    shared_memory_per_block_optin: 101376  shared_memory_per_core: 102400""",
)
# The H100's processor, with faster memory.
H200 = dataclasses.replace(H100, name="NVIDIA H200", bytes_per_second=4.8e12)
BY_NAME = {"T4": T4, "A100": A100, "L4": L4, "H100": H100, "H200": H200}
