// A strip is 32 outputs of a weight: one block of 4 bits, or two of 8.  VNNI and AMX multiply it as whole bytes.

#pragma once

#include "calls.h"
#include "epilogue.h"
#include "vectors.h"

namespace {

constexpr int kStrip = 2 * kWide;
constexpr int kHalves = 2 * kParts;        // vectors that a line of a strip unpacks to
constexpr int kGroupLines = kStepped / 4;  // lines that share a step
constexpr int kUnsignedZero = 128;         // the zero point of bytes without a sign
constexpr int kPrefetchBytes = 1024;       // bytes of a weight that are asked for before they are needed

// Turns codes of 4 bits, one in each byte and plus 8, into code x step + 128.  No instruction multiplies bytes, but each result
// lies from 8 to 248, so in a product of 16 bits none carries into its neighbor.
class StepMultiplier {
 public:
  // `steps` has one for each lane; null stands for ones.
  explicit StepMultiplier(const int8_t* steps) {
    const Words low_half = Words(steps ? load_bytes_as_lanes(steps) : broadcast(1)) & 0xffff;
    steps_ = Pairs(low_half | low_half << 16);
    offsets_ = 0x8080 - 0x0808 * steps_;
  }

  Ints operator()(Ints codes) const { return Ints(Pairs(codes) * steps_ + offsets_); }

 private:
  using Pairs = uint16_t __attribute__((vector_size(kBytes)));
  Pairs steps_, offsets_;
};

// Bytes with a sign, of those with the zero point 128.
inline Ints restore_sign(Ints bytes) { return Ints(Bytes(bytes) ^ -128); }

// Writes the vectors `result(row, i)`, `kVectors` in each of some rows, without those outputs that the weight lacks.  y points at
// the first, which is the output `column`.
template <int kVectors, typename Result>
void write_tile(const Weight& weight, float* y, int column, int rows, Result result) {
  constexpr int kWidth = kVectors * kLanes;
  const size_t outputs = weight.outputs, outputs_left = outputs - column;
  if (weight.epilogue && outputs_left >= kWidth) return write_with_epilogue<kVectors>(*weight.epilogue, y, column, rows, result);
  for (int row = 0; row < rows; ++row) {
    float last[kWidth], *const to = outputs_left < kWidth ? last : y + row * outputs;
    for (int i = 0; i < kVectors; ++i) {
      const Floats numbers = result(row, i);
      std::memcpy(to + i * kLanes, &numbers, sizeof numbers);
    }
    if (outputs_left < kWidth) std::copy_n(last, outputs_left, y + row * outputs);
  }
  if (weight.epilogue) weight.epilogue->apply(y, rows, outputs_left);
}

class Strip {
 public:
  Strip(const Weight& weight, int index)
      : weight_(weight), block_(index * weight.bits / 4), length_(divide_up(weight.inputs, 4)),
        outputs_left_(weight.outputs - index * kStrip) {}

  // Calls `write(line, part, first, second)` with code x step + 128 for two vectors of outputs, 16 apart.
  template <typename Write>
  void unpack(Write write) const {
    weight_.bits == 4 ? unpack_halves(write) : unpack_bytes(write);
  }

  void read_scales(Floats* to) const { weight_.read_scales(0, block_, reinterpret_cast<float*>(to)); }
  void read_bias(Floats* to) const { weight_.read_bias(block_, reinterpret_cast<float*>(to)); }

  Prefetcher prefetch_next() const {
    const int blocks = weight_.bits / 4, end = weight_.blocks();
    return {lines_of(std::min(end, block_ + blocks)), lines_of(std::min(end, block_ + 2 * blocks))};
  }

  // Asks for the strip's outputs in some rows, which lie too far apart for the processor to foresee them.  GCC takes a
  // function of nothing but prefetches to have no effect, and drops its calls unless it is inlined first.
  __attribute__((always_inline)) void prefetch_outputs(float* y, int rows) const {
    for (int row = 0; row < rows; ++row, y += weight_.outputs)
      for (int i = 0; i < kStrip; i += kWide) __builtin_prefetch(y + i, 1);
  }

  // Writes the vectors `result(row, i)` as the strip's outputs in some rows; y points at the first.
  template <typename Result>
  void write_outputs(float* y, int rows, Result result) const {
    write_tile<kHalves>(weight_, y, weight_.outputs - outputs_left_, rows, result);
  }

 private:
  const uint8_t* lines_of(int block) const { return weight_.lines + size_t(block) * length_ * kLine; }

  template <typename Write>
  void unpack_halves(Write write) const {
    const uint8_t* const lines = lines_of(block_);
    const int8_t* const steps = weight_.steps ? weight_.steps + size_t(block_) * weight_.inputs : nullptr;
    for (size_t start = 0, length = length_; start < length; start += kGroupLines)
      for (int part = 0; part < kParts; ++part) {
        const int8_t* const of_part = steps ? steps + start / kGroupLines * kStrip + part * kLanes : nullptr;
        if (steps) __builtin_prefetch(of_part + 4 * length);  // those of the next strip
        const StepMultiplier first(of_part), second(steps ? of_part + kWide : nullptr);
        for (size_t line = start; line < std::min(length, start + kGroupLines); ++line) {
          __builtin_prefetch(lines + line * kLine + kPrefetchBytes);
          const Ints both = load<Ints>(lines + line * kLine + part * kBytes);
          write(line, part, first(low(both)), second(high(both)));
        }
      }
  }

  template <typename Write>
  void unpack_bytes(Write write) const {
    // The last strip may lack its second block, and then repeats the first.
    const uint8_t *first = lines_of(block_), *second = outputs_left_ > kWide ? lines_of(block_ + 1) : first;
    for (size_t line = 0, length = length_; line < length; ++line, first += kLine, second += kLine) {
      __builtin_prefetch(first + kPrefetchBytes);
      __builtin_prefetch(second + kPrefetchBytes);
      for (int part = 0; part < kParts; ++part) write(line, part, load<Ints>(first + part * kBytes), load<Ints>(second + part * kBytes));
    }
  }

  const Weight& weight_;
  const int block_;         // its first
  const int length_;        // in lines
  const int outputs_left_;  // of the weight, from the strip's first on
};

}  // namespace
