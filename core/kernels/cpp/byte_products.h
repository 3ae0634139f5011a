// Products of many rows with VNNI or AMX.  A part of products.cpp.
//
// Both sum in 32 bits, so they need no runs: a strip is unpacked to whole bytes, each a code times its step, and tiles of rows
// pass it.  VNNI wants one operand without a sign.  That is the weight, whose zero point then adds the same to all outputs of a
// row.  Sums may wrap around before that is taken off.

#pragma once

#include "matrix_registers.h"
#include "rows.h"
#include "strips.h"

namespace {

// The innermost loop with VNNI: sets two vectors of each row of `sums` [rows, 2, parts] to the row's correction plus its products
// with `bytes` [lines, 2].
template <int kTileRows>
__attribute__((noinline)) void set_byte_tile(const Ints* bytes, int lines, const int8_t* x, size_t stride,
                                             const int32_t* corrections, Ints* sums, Prefetcher& next) {
  Ints tile[kTileRows][2];
#pragma GCC unroll 16
  for (int row = 0; row < kTileRows; ++row) tile[row][0] = tile[row][1] = broadcast(corrections[row]);
  Prefetcher ahead = next;  // in registers
  do {
    ahead.ask_for<1>();
    const Ints first = bytes[0], second = bytes[1];
#pragma GCC unroll 16
    for (int row = 0; row < kTileRows; ++row) {
      const Ints four_inputs = broadcast(load<int32_t>(x + row * stride));
      tile[row][0] = add(tile[row][0], first, four_inputs);
      tile[row][1] = add(tile[row][1], second, four_inputs);
    }
    bytes += 2, x += 4;
  } while (--lines);
  next = ahead;
#pragma GCC unroll 16
  for (int row = 0; row < kTileRows; ++row) sums[row * kHalves] = tile[row][0], sums[row * kHalves + kParts] = tile[row][1];
}

// The product of all rows with a weight that has one scale for each output; by AMX if `kByMatrices`.
template <bool kByMatrices>
class ByteProduct {
 public:
  ByteProduct(const Weight& weight, const Rows& x, float* y)
      : weight_(weight), x_(x), y_(y), shifted_(x.is_shifted()), corrections_(kByMatrices ? 0 : x.number + 1) {}

  void run(const Helpers* helpers) {
    const int strips = divide_up(weight_.outputs, kStrip);
    if constexpr (kByMatrices) {
      Chunks(x_, kTileRows, kMatrixCachedBytes).multiply(strips, helpers, [&](Range of_task, Range rows) {
        const MatrixRegisters registers;
        multiply_strips(of_task, rows, [&](const Ints* bytes, int row, int count, Ints* sums, Prefetcher& next) {
          registers.multiply(bytes, x_.lines(), x_.at(row), x_.stride, count, sums, next);
        });
      });
    } else {
      const Chunks chunks(x_, kTileRows);
      chunks.prepare(helpers, [&](int row) { find_correction(row); });
      find_correction(x_.number);
      chunks.multiply(strips, helpers, [&](Range of_task, Range rows) {
        multiply_strips(of_task, rows, [&](const Ints* bytes, int row, int count, Ints* sums, Prefetcher& next) {
          multiply_by_vectors<kTileRows>(bytes, row, count, sums, next);
        });
      });
    }
  }

 private:
  // VNNI needs ten sums to hide its latency, and a row has two.
  static constexpr int kTileRows = kByMatrices ? kMatrixRows : kRegisters == 16 ? 6 : 8;
  // Each chunk unpacks the weight anew.  Processors with AMX have a second cache of 2 MB, four times that of `Chunks`.
  static constexpr size_t kMatrixCachedBytes = 4 * Chunks::kCachedBytes;

  void find_correction(int row) { corrections_[row] = int32_t(-kUnsignedZero * uint32_t(sum_of(x_.at(row), x_.stride))); }

  // Sets `sums` to the products of up to `kRows` rows with a strip.
  template <int kRows>
  void multiply_by_vectors(const Ints* bytes, int row, int count, Ints* sums, Prefetcher& next) const {
    if constexpr (kRows > 1) {
      if (count < kRows) return multiply_by_vectors<kRows - 1>(bytes, row, count, sums, next);
    }
    for (int part = 0; part < kParts; ++part, bytes += 2 * x_.lines())
      set_byte_tile<kRows>(bytes, x_.lines(), x_.at(row), x_.stride, &corrections_[row], sums + part, next);
  }

  // The bytes of a strip, [parts, lines, 2].  Lines beyond the last may hold anything, since they meet the zeros that pad a row.
  const Ints* unpack(const Strip& strip) const {
    Ints* const bytes = scratch<Ints, 2>(size_t(x_.stride / 4) * kHalves);
    strip.unpack([bytes, lines = size_t(x_.lines())](size_t line, int part, Ints first, Ints second) {
      Ints* const to = bytes + (part * lines + line) * 2;
      to[0] = kByMatrices ? restore_sign(first) : first;
      to[1] = kByMatrices ? restore_sign(second) : second;
    });
    return bytes;
  }

  // Writes the outputs of some strips for some rows.  `multiply_tile` has the arguments of `multiply_by_vectors`.
  template <typename MultiplyTile>
  void multiply_strips(Range strips, Range rows, MultiplyTile multiply_tile) const {
    for (int index = strips.first; index < strips.end; ++index) {
      const Strip strip(weight_, index);
      const Ints* const bytes = unpack(strip);
      Prefetcher next = strip.prefetch_next();
      Floats scales[kHalves], bias[kHalves];
      strip.read_scales(scales);
      strip.read_bias(bias);
      Ints sums[kTileRows * kHalves], ones[kHalves];
      if (shifted_) {
        multiply_tile(bytes, x_.number, 1, sums, next);
        std::copy_n(sums, kHalves, ones);
      }
      for (int first = rows.first; first < rows.end; first += kTileRows) {
        const int count = std::min(kTileRows, rows.end - first);
        float* const y = y_ + size_t(first) * weight_.outputs + index * kStrip;
        strip.prefetch_outputs(y, count);
        multiply_tile(bytes, first, count, sums, next);
        for (int i = 0; shifted_ && i < count * kHalves; ++i)
          sums[i] = Ints(Words(sums[i]) + Words(ones[i % kHalves]) * uint32_t(x_.shift[first + i / kHalves]));
        const float* const row_scales = &x_.scale[first];
        strip.write_outputs(y, count, [&](int row, int i) {
          return __builtin_convertvector(sums[row * kHalves + i], Floats) * (row_scales[row] * scales[i]) + bias[i];
        });
      }
    }
  }

  const Weight& weight_;
  const Rows& x_;
  float* const y_;
  const bool shifted_;
  std::vector<int32_t> corrections_;  // [rows + 1] take off what the weight's zero point adds
};

}  // namespace
