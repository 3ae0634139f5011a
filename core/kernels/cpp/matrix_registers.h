// AMX: eight registers of 16 rows of 64 bytes, and an instruction that adds the product of two of them to a third.
//
// Its right operand has four inputs of 16 outputs in each row, which is a line of our weights.

#pragma once

#include "vectors.h"

#if defined(AMX) && defined(__linux__)
#include <sys/syscall.h>
#include <unistd.h>
#endif

namespace {

constexpr int kRegisterRows = 16;               // rows of inputs, or lines of a weight, in one register
constexpr int kMatrixRows = 2 * kRegisterRows;  // rows of inputs that are multiplied at once
constexpr int kMatrixInputs = 64;               // of a row in a register

#if defined(AMX) && defined(__linux__)
constexpr bool kHasMatrices = true;

// Whether Linux lets this process use the registers; if not, the loops of VNNI serve.  The permission holds for all threads.  It
// makes the process need larger stacks for signals, so it is not asked for before a product can use it.
inline bool may_use_matrices() {
  constexpr long kRequestPermission = 0x1023, kTileData = 18;  // ARCH_REQ_XCOMP_PERM and XFEATURE_XTILEDATA
  static const bool is_granted = syscall(SYS_arch_prctl, kRequestPermission, kTileData) == 0;
  return is_granted;
}

// Holds the registers of this thread for one task.  Between tasks other libraries may give them shapes of their own.
class MatrixRegisters {
 public:
  MatrixRegisters() {
    struct alignas(64) Shapes {
      uint8_t palette = 1, reserved[15] = {};
      uint16_t bytes[16] = {64, 64, 64, 64, 64, 64, 64, 64};
      uint8_t rows[16] = {16, 16, 16, 16, 16, 16, 16, 16};
    };
    static const Shapes shapes;
    const void* address = &shapes;
    asm volatile("" : "+r"(address) : : "memory");  // GCC believes that only the first eight bytes are read
    _tile_loadconfig(address);
  }
  MatrixRegisters(const MatrixRegisters&) = delete;
  ~MatrixRegisters() { _tile_release(); }  // or the system would save 8 kB at each switch of threads

  // Sets `sums` [rows, 2] to the products of up to 32 rows of x and `bytes` [lines, 2], which both have a sign.  Rows and lines
  // are rounded up to multiples of 16, for which all three arrays must have room.
  void multiply(const Ints* bytes, int lines, const int8_t* x, size_t stride, int rows, Ints* sums, Prefetcher& next) const {
    constexpr int kPrefetchLines = 4;  // about what memory delivers to a core during four products
    const bool has_second = rows > kRegisterRows;
    asm volatile("" ::: "memory");  // GCC's intrinsics do not tell that they read memory
    _tile_zero(0);
    _tile_zero(1);
    _tile_zero(2);
    _tile_zero(3);
    for (; lines > 0; lines -= kRegisterRows, bytes += 2 * kRegisterRows, x += kMatrixInputs) {
      next.ask_for<kPrefetchLines>();
      _tile_loadd(6, bytes, 2 * kBytes);
      _tile_stream_loadd(4, x, stride);  // rows pass, and should not displace the weight from the first cache
      _tile_dpbssd(0, 4, 6);
      _tile_loadd(7, bytes + 1, 2 * kBytes);
      _tile_dpbssd(1, 4, 7);
      if (!has_second) continue;
      _tile_stream_loadd(5, x + kRegisterRows * stride, stride);
      _tile_dpbssd(2, 5, 6);
      _tile_dpbssd(3, 5, 7);
    }
    _tile_stored(0, sums, 2 * kBytes);
    _tile_stored(1, sums + 1, 2 * kBytes);
    if (has_second) {
      _tile_stored(2, sums + 2 * kRegisterRows, 2 * kBytes);
      _tile_stored(3, sums + 2 * kRegisterRows + 1, 2 * kBytes);
    }
    asm volatile("" ::: "memory");
  }
};

#else
constexpr bool kHasMatrices = false;
bool may_use_matrices();
struct MatrixRegisters {
  void multiply(const Ints* bytes, int lines, const int8_t* x, size_t stride, int rows, Ints* sums, Prefetcher& next) const;
};
#endif

}  // namespace
