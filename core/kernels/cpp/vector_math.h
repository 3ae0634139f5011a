// Functions of vectors that attention, epilogues and the heat bath of spins need.

#pragma once

#include <utility>

#include "vectors.h"

namespace {

constexpr float kLog2OfE = 1.44269504f;

inline Floats fill(float x) { return x - Floats{}; }
inline Floats larger(Floats a, Floats b) { return a < b ? b : a; }
inline Floats magnitude(Floats a) { return Floats(Ints(a) & 0x7fffffff); }

// Chooses lanes of two vectors; those of `b` count from `kLanes` on.
template <int... kIndex>
Floats shuffle(Floats a, Floats b) {
#if defined(__clang__)
  return __builtin_shufflevector(a, b, kIndex...);
#else
  return __builtin_shuffle(a, b, Ints{kIndex...});
#endif
}

// Combines all lanes of a vector, and gives the result in each.
template <int kHalf = kLanes / 2, typename Combine, int... kLane>
Floats reduce_lanes(Floats a, Combine combine, std::integer_sequence<int, kLane...> lanes) {
  if constexpr (kHalf == 0) return a;
  else return reduce_lanes<kHalf / 2>(combine(a, shuffle<(kLane ^ kHalf)...>(a, a)), combine, lanes);
}

// 2^x for x <= 0: 0 below -126.5, else with a relative error below 2e-7, or 1e-4 if not `kExact`.
template <bool kExact>
inline Floats power_of_two(Floats x) {
  x = larger(x, fill(-127));
  // Adding 1.5 * 2^23 rounds x to an integer in the low bits, which become the exponent; a polynomial gives 2^f for the rest.
  const Floats shifted = x + (0x1.8p23f + 127), f = x - (shifted - (0x1.8p23f + 127));
  const Floats rest = kExact ? 0.693146978f + f * (0.240222421f + f * (0.0555073374f + f * (0.00967151277f + f * 0.00132647272f)))
                             : 0.693282938f + f * (0.242210958f + f * 0.0550089311f);
  return (1 + f * rest) * Floats(Words(shifted) << 23);
}

inline Floats square_root(Floats x) {
  for (int lane = 0; lane < kLanes; ++lane) x[lane] = __builtin_sqrtf(x[lane]);
  return x;
}

// The natural logarithm of a positive, normal x, with a relative error below 3e-7.
inline Floats logarithm(Floats x) {
  // x = 2^e m with m from sqrt(1/2) to sqrt(2), and log m = 2 artanh((m - 1) / (m + 1)).
  const Ints exponent = (Ints(x) - 0x3f3504f3) >> 23;
  const Floats m = Floats(Words(x) - (Words(exponent) << 23)), s = (m - 1) / (m + 1), t = s * s;
  const Floats series = 2 + t * (2.f / 3 + t * (2.f / 5 + t * (2.f / 7 + t * (2.f / 9))));
  return __builtin_convertvector(exponent, Floats) * 0.693147181f + s * series;
}

}  // namespace
