// Rows of inputs as the products of codes read them: smoothed, rotated, and rounded to bytes with a sign.

#pragma once

#include <algorithm>
#include <cmath>
#include <limits>
#include <memory>
#include <utility>

#include "calls.h"
#include "matrix_registers.h"
#include "vectors.h"

namespace {

constexpr int kPrefetchInputs = 512;  // half a page of floats: the processor's own prefetching stops at the end of each page

// One stage of a Hadamard transform within a vector: lanes that are `kHalf` apart become their sum and difference.
template <int kHalf, int... kLane>
Floats mix(Floats a, std::integer_sequence<int, kLane...> lanes) {
  if constexpr (kHalf >= kLanes) {
    return a;
  } else {
#if defined(__clang__)
    const Floats other = __builtin_shufflevector(a, a, (kLane ^ kHalf)...);
#else
    const Floats other = __builtin_shuffle(a, Ints{(kLane ^ kHalf)...});
#endif
    return mix<2 * kHalf>(other + a * Floats{(kLane & kHalf ? -1.0f : 1.0f)...}, lanes);
  }
}

// The largest magnitude; not finite if any number is not.  Compared as integers, infinity and NaN exceed all numbers.
inline float largest_of(const float* x, int length) {
  int32_t highest = 0;
  for (int i = 0; i < length; ++i) highest = std::max(highest, load<int32_t>(x + i) & 0x7fffffff);
  return load<float>(&highest);
}

// The stages of a Hadamard transform between vectors in registers, from the distance `kHalf` on.
template <int kVectors, int kHalf = 1>
__attribute__((always_inline)) inline void combine_in_registers(Floats* x) {
  if constexpr (kHalf < kVectors) {
#pragma GCC unroll 16
    for (int pair = 0; pair < kVectors / 2; ++pair) {
      const int i = pair + (pair & -kHalf);
      const Floats a = x[i], b = x[i + kHalf];
      x[i] = a + b, x[i + kHalf] = a - b;
    }
    combine_in_registers<kVectors, 2 * kHalf>(x);
  }
}

// Multiplies x by `factors`, and writes the unnormalized Hadamard transform of each `kSize` numbers to y.  Returns the largest
// magnitude of y, which is not finite if any number is not: compared as integers, infinity and NaN exceed all numbers.
template <int kSize>
float rotate_and_measure(const float* x, const float* factors, Floats* y, int length) {
  constexpr int kVectors = kSize / kLanes;
  Ints highest = {};
  for (int first = 0; first < length; first += kSize, y += kVectors) {
    Floats block[kVectors];
#pragma GCC unroll 32
    for (int i = 0; i < kVectors; ++i) {
      if (i * kBytes % kLine == 0) __builtin_prefetch(x + first + i * kLanes + kPrefetchInputs);
      const Floats smoothed = load<Floats>(x + first + i * kLanes) * load<Floats>(factors + first + i * kLanes);
      block[i] = mix<1>(smoothed, std::make_integer_sequence<int, kLanes>());
    }
    combine_in_registers<kVectors>(block);
#pragma GCC unroll 32
    for (int i = 0; i < kVectors; ++i) {
      const Ints magnitudes = Ints(block[i]) & 0x7fffffff;
      highest = magnitudes > highest ? magnitudes : highest;
      y[i] = block[i];
    }
  }
  return largest_of(reinterpret_cast<const float*>(&highest), kLanes);
}

// As `rotate_and_measure`, for a `size` that is any power of two from 32 on.  Stages beyond 128 numbers run in memory.
inline float rotate_and_measure_any(const float* x, const float* factors, Floats* y, int length, int size) {
  if (size == 32) return rotate_and_measure<32>(x, factors, y, length);
  if (size == 64) return rotate_and_measure<64>(x, factors, y, length);
  const float largest = rotate_and_measure<128>(x, factors, y, length);
  if (size == 128) return largest;
  for (int half = 128 / kLanes; half < size / kLanes; half *= 2)
    for (int pair = 0; pair < length / kLanes / 2; ++pair) {
      const int i = pair + (pair & -half);
      const Floats a = y[i], b = y[i + half];
      y[i] = a + b, y[i + half] = a - b;
    }
  return largest_of(reinterpret_cast<const float*>(y), length);
}

// The sum of some bytes.
inline int sum_of(const int8_t* bytes, int count) {
  Ints sums = {};
  for (; count >= kBytes; count -= kBytes, bytes += kBytes) sums += total(add(Ints{}, broadcast(0x01010101), load<Ints>(bytes)));
  int sum = 0;
  for (int lane = 0; lane < kLanes; ++lane) sum += sums[lane];
  for (int i = 0; i < count; ++i) sum += bytes[i];
  return sum;
}

// Rounds x times a factor to bytes, 64 or 32 at a time, on x86, where compilers vectorize that poorly.  Returns how many it has
// rounded; the caller does the rest.
inline int round_vectors(const float* x, float factor, int8_t* to, int length) {
  int done = 0;
#if defined(__AVX512BW__) && defined(AVX512)
  for (; done + 64 <= length; done += 64) {
    const auto whole = [&](int i) { return _mm512_cvtps_epi32(_mm512_loadu_ps(x + done + 16 * i) * factor); };
    const __m512i mixed = _mm512_packs_epi16(_mm512_packs_epi32(whole(0), whole(1)), _mm512_packs_epi32(whole(2), whole(3)));
    const __m512i bytes = _mm512_permutexvar_epi32(_mm512_setr_epi32(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15), mixed);
    std::memcpy(to + done, &bytes, sizeof bytes);
  }
#endif
#if defined(__AVX2__) && (defined(AVX512) || defined(AVX2))
  for (; done + 32 <= length; done += 32) {
    const auto whole = [&](int i) { return _mm256_cvtps_epi32(_mm256_loadu_ps(x + done + 8 * i) * factor); };
    const __m256i mixed = _mm256_packs_epi16(_mm256_packs_epi32(whole(0), whole(1)), _mm256_packs_epi32(whole(2), whole(3)));
    const __m256i bytes = _mm256_permutevar8x32_epi32(mixed, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
    std::memcpy(to + done, &bytes, sizeof bytes);
  }
#endif
  return done;
}

// The largest magnitude of a rounded input: of a byte, or of a code of `stepped_bits` times its step.
inline int largest_input(int stepped_bits) { return stepped_bits ? kMaxStep << (stepped_bits - 1) : 127; }

// Rounds a group of inputs times a factor to codes of `bits` with a step, exactly as `Stepped` of _stepped.py does, and writes
// each code times the step.
inline void round_in_steps(const float* x, float factor, int bits, int8_t* to) {
  // With its sign moved to the lowest bit, a float's word orders by magnitude, and one search finds the extreme with its sign.
  uint32_t word = 0;
  for (int i = 0; i < kStepped; ++i) {
    const float number = x[i] * factor;
    word = std::max(word, load<uint32_t>(&number) << 1 | load<uint32_t>(&number) >> 31);
  }
  const uint32_t magnitude = word >> 1;
  const float range = float(1 << (bits - 1));
  constexpr float kRounder = 0x1.8p23f;  // a sum with it has no fraction
  const float covering = std::min(std::max(load<float>(&magnitude) / range, 1.0f), float(kMaxStep));
  const float step = ((covering + kRounder) - kRounder) * (word & 1 ? 1 : -1), inverse = 1 / step;
  const Floats lowest = Floats{} - range, highest = Floats{} + (range - 1);
  Floats codes[kStepped / kLanes];
  for (int i = 0; i < kStepped / kLanes; ++i) {
    const Floats quotients = load<Floats>(x + i * kLanes) * factor * inverse;
    const Floats above = quotients > lowest ? quotients : lowest;
    codes[i] = ((above < highest ? above : highest) + kRounder) - kRounder;
  }
  const float* const whole = reinterpret_cast<const float*>(codes);
  for (int i = round_vectors(whole, step, to, kStepped); i < kStepped; ++i) to[i] = int8_t(whole[i] * step);
}

// Rows as signed bytes: x = (byte + shift) scale, padded with zeros up to their stride.  A row of ones follows the last; its
// product gives the column sums of the weight, by which a shift is undone.
struct Rows {
  const int number, length, stride;
  std::vector<float> scale;  // NaN for a row that is not finite, whose bytes are zeros
  std::vector<int32_t> shift;
  int largest = 127;  // magnitude of a byte

  Rows(const Inputs& x, int length, const Helpers* helpers)
      : number(x.rows), length(length), stride((length + kUnit - 1) / kUnit * kUnit), scale(number), shift(number),
        room_(new int8_t[size_t(number + kSpareRows) * stride + kLine - 1]),
        bytes_(room_.get() + -reinterpret_cast<uintptr_t>(room_.get()) % kLine) {
    if (x.kind == Inputs::kCodes) {
      largest = 1;
      for (int row = 0; row < number; ++row) copy_codes(row, x.numbers + size_t(row) * length);
    } else {
      constexpr int kRowsOfTask = 16;
      run_each((number + kRowsOfTask - 1) / kRowsOfTask, helpers, [&](int task) {
        for (int row = task * kRowsOfTask; row < std::min(number, (task + 1) * kRowsOfTask); ++row) round(row, x);
      });
    }
    std::fill_n(clear(number, length), length, 1);
  }

  const int8_t* at(int row) const { return bytes_ + size_t(row) * stride; }
  int lines() const { return (length + 3) / 4; }  // of the weight that meet a row
  bool is_shifted() const { return std::any_of(shift.begin(), shift.end(), [](int32_t offset) { return offset != 0; }); }

  // Adds 128 to the bytes of a row, which are then to be read without a sign.  Its padding stays zero.
  void remove_sign(int row) const {
    int8_t* const to = bytes_ + size_t(row) * stride;
    for (int i = 0, count = length; i < count; ++i) to[i] ^= -128;
  }

 private:
  // AMX reads whole registers, also from the row of ones on.
  static constexpr int kUnit = kHasMatrices ? kMatrixInputs : 4, kSpareRows = kHasMatrices ? kRegisterRows : 1;
  const std::unique_ptr<int8_t[]> room_;
  int8_t* const bytes_;  // from the start of a cache line

  int8_t* clear(int row, int from) {
    int8_t* to = bytes_ + size_t(row) * stride;
    std::fill(to + from, to + stride, 0);
    return to;
  }

  void mark_not_finite(int row) { clear(row, 0), scale[row] = std::numeric_limits<float>::quiet_NaN(); }

  // Copies integers that span at most 255, shifted if they do not fit a signed byte.
  void copy_codes(int row, const float* codes) {
    if (!(largest_of(codes, length) < 1 << 15)) return mark_not_finite(row);
    const int inputs = length;
    int lowest = 0, highest = 0;
    for (int i = 0; i < inputs; ++i) lowest = std::min(lowest, int(codes[i])), highest = std::max(highest, int(codes[i]));
    const int offset = lowest < -128 || highest > 127 ? lowest + 128 : 0;
    int8_t* to = clear(row, inputs);
    for (int i = 0; i < inputs; ++i) to[i] = int8_t(int(codes[i]) - offset);
    scale[row] = 1, shift[row] = offset;
    largest = std::min(128, std::max({largest, highest - offset, offset - lowest}));
  }

  // Smooths and rotates one row, and rounds it exactly as `quantizers.max_abs(8)` does, or in steps.
  void round(int row, const Inputs& x) {
    const int inputs = length;
    const float* numbers = x.numbers + size_t(row) * inputs;
    float* const smoothed = scratch<float, 0>(inputs / kLanes + 1);
    float clip;
    if (!x.smoothing) {
      clip = largest_of(numbers, inputs);
    } else if (x.rotation > 1) {
      clip = rotate_and_measure_any(numbers, x.smoothing, reinterpret_cast<Floats*>(smoothed), inputs, x.rotation);
    } else {
      std::transform(numbers, numbers + inputs, x.smoothing, smoothed, std::multiplies<>());
      clip = largest_of(smoothed, inputs);
    }
    if (x.smoothing) numbers = smoothed;
    if (!std::isfinite(clip)) return mark_not_finite(row);
    scale[row] = std::max(clip * float(1.0 / largest_input(x.stepped_bits)), 0x1p-60f);
    const float inverse = 1 / scale[row];
    int8_t* to = clear(row, inputs);
    if (x.stepped_bits) {
      for (int i = 0; i < inputs; i += kStepped) round_in_steps(numbers + i, inverse, x.stepped_bits, to + i);
      return;
    }
    for (int i = round_vectors(numbers, inverse, to, inputs); i < inputs; ++i) to[i] = int8_t(std::nearbyint(numbers[i] * inverse));
  }
};

// The indices from `first` up to but excluding `end`.
struct Range {
  int first, end;
};

// Rows in chunks of whole tiles, each of which stays in the cache while all of a weight passes.
class Chunks {
 public:
  static constexpr size_t kCachedBytes = 192 << 10;  // of rows, for a second cache of 512 kB

  Chunks(const Rows& x, int tile_rows, size_t cached_bytes = kCachedBytes) : rows_(x.number) {
    const int fewest = divide_up(size_t(rows_) * x.stride, cached_bytes);
    chunk_rows_ = divide_up(divide_up(rows_, fewest), tile_rows) * tile_rows;
    number_ = divide_up(rows_, chunk_rows_);
  }

  // Calls `run(row)` for each row.
  template <typename Run>
  void prepare(const Helpers* helpers, Run run) const {
    run_each(number_, helpers, [&](int chunk) {
      const Range rows = rows_of(chunk);
      for (int row = rows.first; row < rows.end; ++row) run(row);
    });
  }

  // Calls `run(blocks, rows)` with ranges, until each of a weight's blocks or strips has met each row.
  template <typename Run>
  void multiply(int blocks, const Helpers* helpers, Run run) const {
    constexpr int kThreadTasks = 8;  // even out the speeds of threads
    const int task_blocks = helpers ? std::max(1, blocks * number_ / (kThreadTasks * helpers->number)) : blocks;
    const int tasks = divide_up(blocks, task_blocks);
    run_each(number_ * tasks, helpers, [&](int task) {
      const int first = task % tasks * task_blocks;
      run(Range{first, std::min(blocks, first + task_blocks)}, rows_of(task / tasks));
    });
  }

 private:
  Range rows_of(int chunk) const { return {chunk * chunk_rows_, std::min(rows_, (chunk + 1) * chunk_rows_)}; }

  int rows_, chunk_rows_, number_;
};

}  // namespace
