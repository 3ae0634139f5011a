// Products of float32 rows with packed weights.  A weight is dequantized a little at a time: for one row in registers, for
// more into a buffer that fits the first-level cache.
//
// Compiled for each set of vector instructions, like products.cpp, which has the layout of weights.

#include <algorithm>

#include "calls.h"
#include "vectors.h"

namespace {

constexpr int kHalves = 2 * kParts;           // vectors of the outputs of a panel: a block in 4 bits, two in 8
constexpr int kRows = (kRegisters - 4) / 2;   // of a tile, each with two sums
constexpr int kCachedLines = 48;                    // lines whose numbers stay in the nearest cache
constexpr int kChunkRows = 40 * kRows;             // rows of one task, which all use each dequantized part

// 32 neighboring outputs of a weight: one block in 4 bits, two in 8.
class Panel {
 public:
  Panel(const Weight& weight, int index)
      : weight_(weight), length_((weight.inputs + 3) / 4), first_(weight.bits == 4 ? index : 2 * index),
        last_(weight.bits == 4 ? index : std::min(2 * index + 1, weight.blocks() - 1)) {}

  // Dequantizes the lines from `begin` up to `end`, and calls `use(input, weights [kHalves])` for each of their inputs.
  template <typename Use>
  __attribute__((always_inline)) void read(int begin, int end, Use use) const {
    weight_.bits == 4 ? read<4>(begin, end, use) : read<8>(begin, end, use);
  }

  // Adds the bias to the sums of one row, and writes them into y.
  void write(Floats* sums, float* y) const {
    for (int block = first_; block <= last_; ++block, sums += kParts) {
      Floats bias[kHalves];
      weight_.read_bias(block, reinterpret_cast<float*>(bias));
      for (int i = 0; i < weight_.width() / kLanes; ++i) sums[i] += bias[i];
      weight_.write(block, sums, y);
    }
  }

 private:
  template <int kBits, typename Use>
  __attribute__((always_inline)) void read(int begin, int end, Use use) const {
    const uint8_t* lines[] = {weight_.lines + size_t(first_) * length_ * kLine, weight_.lines + size_t(last_) * length_ * kLine};
    const int group = weight_.steps ? kStepped / 4 : (weight_.group + 3) / 4;
    for (int line = begin; line < end;) {
      Floats scales[kHalves + kParts];
      read_scales(line / group, scales);
      for (const int stop = std::min(end, (line / group + 1) * group); line < stop; ++line) {
        Words codes[kHalves];  // in two's complement
        __builtin_prefetch(lines[0] + size_t(line) * kLine + 2048);
        for (int i = 0; i < kHalves; ++i)
          codes[i] = load<Words>(lines[kBits == 4 ? 0 : i / kParts] + size_t(line) * kLine + i % kParts * kBytes) ^
                     (kBits == 4 ? 0x88888888 : 0x80808080);
#pragma GCC unroll 4
        for (int within = 0; within < 4; ++within) {
          Floats numbers[kHalves];
          for (int i = 0; i < kHalves; ++i) {
            const int lowest = 8 * within + (kBits == 4 ? i / kParts * 4 : 0);
            numbers[i] = __builtin_convertvector(Ints(codes[i] << (32 - kBits - lowest)) >> (32 - kBits), Floats) * scales[i];
          }
          use(4 * line + within, numbers);
        }
      }
    }
  }

  // The factors of one group's codes for the 32 outputs: its scales, or its steps times the outputs' scales.
  void read_scales(int group, Floats* scales) const {
    float* to = reinterpret_cast<float*>(scales);
    for (int block = first_; block < first_ + 2 * kWide / weight_.width(); ++block)
      weight_.read_scales(weight_.steps ? 0 : group, std::min(block, last_), to + (block - first_) * kWide);
    if (!weight_.steps) return;
    const int8_t* steps = weight_.steps + (size_t(first_) * (weight_.inputs / kStepped) + group) * 2 * kWide;
    for (int i = 0; i < 2 * kWide; ++i) to[i] *= steps[i];
  }

  const Weight& weight_;
  const int length_, first_, last_;  // lines of a block; blocks
};

// Adds the products of up to `kTileRows` rows with two vectors of outputs to `sums`; `weights` are [inputs, 2].
template <int kTileRows>
__attribute__((noinline)) void add_tile(int rows, const Floats* weights, const float* x, size_t stride, int inputs, Floats* sums) {
  if constexpr (kTileRows > 1) {
    if (rows < kTileRows) return add_tile<kTileRows - 1>(rows, weights, x, stride, inputs, sums);
  }
  Floats tile[kTileRows][2];
  for (int row = 0; row < kTileRows; ++row) tile[row][0] = sums[row * kHalves], tile[row][1] = sums[row * kHalves + 1];
#pragma GCC unroll 4
  for (int i = 0; i < inputs; ++i, weights += 2)
#pragma GCC unroll 16
    for (int row = 0; row < kTileRows; ++row)
      for (int half = 0; half < 2; ++half) tile[row][half] += weights[half] * x[row * stride + i];
  for (int row = 0; row < kTileRows; ++row) sums[row * kHalves] = tile[row][0], sums[row * kHalves + 1] = tile[row][1];
}

// The product of a single row with a panel, which never leaves the registers.
void multiply_row(const Weight& weight, const Panel& panel, const float* x, float* y) {
  Floats sums[kHalves] = {};
  panel.read(0, weight.inputs / 4, [&](int input, const Floats* numbers) {
    for (int i = 0; i < kHalves; ++i) sums[i] += numbers[i] * x[input];
  });
  Floats result[kHalves];
  std::copy_n(sums, kHalves, result);
  panel.write(result, y);
}

// The product of several rows with a panel, `kCachedLines` of which are dequantized at a time.
void multiply_rows(const Weight& weight, const Panel& panel, const float* x, int rows, float* y) {
  Floats* const weights = scratch<Floats, 3>(4 * kCachedLines * kHalves);  // [parts, inputs, 2]
  Floats* const sums = scratch<Floats, 4>(size_t(rows) * kHalves);
  std::fill_n(sums, rows * kHalves, Floats{});
  const int length = (weight.inputs + 3) / 4, tiles = (rows + kRows - 1) / kRows;
  for (int line = 0; line < length; line += kCachedLines) {
    panel.read(line, std::min(length, line + kCachedLines), [&](int input, const Floats* numbers) {
      for (int i = 0; i < kHalves; ++i) weights[(i / 2 * 4 * kCachedLines + input - 4 * line) * 2 + i % 2] = numbers[i];
    });
    const int inputs = std::min(4 * kCachedLines, weight.inputs - 4 * line);
    for (int tile = 0; tile < tiles; ++tile) {  // of nearly equal numbers of rows
      const int row = rows * tile / tiles, tile_rows = rows * (tile + 1) / tiles - row;
      for (int part = 0; part < kParts; ++part)
        add_tile<kRows>(tile_rows, weights + part * 4 * kCachedLines * 2, x + size_t(row) * weight.inputs + 4 * line, weight.inputs,
                        inputs, sums + row * kHalves + 2 * part);
    }
  }
  for (int row = 0; row < rows; ++row) panel.write(sums + row * kHalves, y + size_t(row) * weight.outputs);
}

}  // namespace

void multiply_numbers(const Weight& weight, const Inputs& x, float* y, const Helpers* helpers) {
  const int panels = (weight.outputs + 2 * kWide - 1) / (2 * kWide), chunks = (x.rows + kChunkRows - 1) / kChunkRows;
  run_each(chunks * panels, helpers, [&](int task) {
    const Panel panel(weight, task % panels);
    if (x.rows == 1 && weight.inputs % 4 == 0) return multiply_row(weight, panel, x.numbers, y);
    const size_t row = size_t(x.rows) * (task / panels) / chunks, last = size_t(x.rows) * (task / panels + 1) / chunks;
    multiply_rows(weight, panel, x.numbers + row * weight.inputs, int(last - row), y + row * weight.outputs);
  });
}
