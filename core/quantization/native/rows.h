// Rows of inputs as the products of codes read them: smoothed, rotated, and rounded to bytes with a sign.

#pragma once

#include <algorithm>
#include <cmath>
#include <limits>
#include <memory>
#include <utility>

#include "calls.h"
#include "vectors.h"

namespace {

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

// The Hadamard transform, not normalized, of each `size` numbers, a power of two of at least 32.
inline void rotate(Floats* x, int vectors, int size) {
  constexpr auto kAll = std::make_integer_sequence<int, kLanes>();
  for (int i = 0; i < vectors; i += 2) {
    const Floats a = mix<1>(x[i], kAll), b = mix<1>(x[i + 1], kAll);
    x[i] = a + b, x[i + 1] = a - b;
  }
  for (int half = 2; half < size / kLanes; half *= 2)
    for (int i = 0; i < vectors; i = (i + 1 + half) & ~half) {
      const Floats a = x[i], b = x[i + half];
      x[i] = a + b, x[i + half] = a - b;
    }
}

// The largest magnitude; not finite if any number is not.
inline float largest_of(const float* x, int length) {
  int32_t most = 0;
  for (int i = 0; i < length; ++i) most = std::max(most, load<int32_t>(x + i) & 0x7fffffff);
  return load<float>(&most);
}

// x = (byte + shift) scale, with zeros up to a multiple of four.  A row of ones follows the last.
struct Rows {
  const int number, length, stride;
  std::unique_ptr<int8_t[]> bytes;
  std::vector<float> scale;  // NaN for a row that is not finite, whose bytes are zeros
  std::vector<int32_t> shift;
  int largest = 127;  // magnitude of a byte

  Rows(const Inputs& x, int length, const Helpers* helpers)
      : number(x.rows), length(length), stride((length + 3) / 4 * 4), bytes(new int8_t[size_t(number + 1) * stride]),
        scale(number), shift(number) {
    if (x.kind == Inputs::kCodes) {
      largest = 1;
      for (int row = 0; row < number; ++row) take(row, x.numbers + size_t(row) * length);
    } else {
      constexpr int kSome = 16;
      run_each((number + kSome - 1) / kSome, helpers, [&](int task) {
        for (int row = task * kSome; row < std::min(number, (task + 1) * kSome); ++row) round(row, x);
      });
    }
    std::fill_n(clear(number, length), length, 1);
  }

  const int8_t* at(int row) const { return bytes.get() + size_t(row) * stride; }
  bool is_shifted() const { return std::any_of(shift.begin(), shift.end(), [](int32_t some) { return some != 0; }); }

 private:
  int8_t* clear(int row, int from) {
    int8_t* to = bytes.get() + size_t(row) * stride;
    std::fill(to + from, to + stride, 0);
    return to;
  }

  void spoil(int row) { clear(row, 0), scale[row] = std::numeric_limits<float>::quiet_NaN(); }

  // Whole numbers that span at most 255.
  void take(int row, const float* codes) {
    if (!(largest_of(codes, length) < 1 << 15)) return spoil(row);
    const int inputs = length;
    int least = 0, most = 0;
    for (int i = 0; i < inputs; ++i) least = std::min(least, int(codes[i])), most = std::max(most, int(codes[i]));
    const int moved = least < -128 || most > 127 ? least + 128 : 0;
    int8_t* to = clear(row, inputs);
    for (int i = 0; i < inputs; ++i) to[i] = int8_t(int(codes[i]) - moved);
    scale[row] = 1, shift[row] = moved;
    largest = std::min(128, std::max({largest, most - moved, moved - least}));
  }

  // As `quantizers.max_abs(8)` of one row.
  void round(int row, const Inputs& x) {
    const int inputs = length;
    const float* numbers = x.numbers + size_t(row) * inputs;
    if (x.smoothing) {
      float* even = scratch<float, 0>(inputs / kLanes + 1);
      const float* smoothing = x.smoothing;
      for (int i = 0; i < inputs; ++i) even[i] = numbers[i] * smoothing[i];
      if (x.rotation > 1) rotate(reinterpret_cast<Floats*>(even), inputs / kLanes, x.rotation);
      numbers = even;
    }
    const float clip = largest_of(numbers, inputs);
    if (!std::isfinite(clip)) return spoil(row);
    scale[row] = std::max(clip * float(1.0 / 127), 0x1p-60f);
    const float inverse = 1 / scale[row];
    int8_t* to = clear(row, inputs);
    for (int i = 0; i < inputs; ++i) to[i] = int8_t(int32_t(std::nearbyint(numbers[i] * inverse)));
  }
};

}  // namespace
