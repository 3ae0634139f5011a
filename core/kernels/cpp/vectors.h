// The few vector instructions that products of codes need, for the set that a macro names.
//
// A lane of 32 bits belongs to one output.  Each set defines:
//
//   add(sums, codes, x)            adds to each lane the dot product of four unsigned codes and four signed inputs
//   total(sums)                    each lane as one sum of 32 bits
//   add_times(whole, sums, steps)  adds each lane's total times its step to `whole`
//   as_step(step)                  a step in the form that `add_times` takes
//
// Without a dot product of bytes (`kNarrow`), `add` keeps two sums of 16 bits in a lane, of two inputs each.  They overflow
// unless `total` or `add_times` widen them in time.

#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <vector>

#include "sets.h"

#if defined(AVX512) || defined(AVX2)
#include <immintrin.h>
#elif defined(DOTPROD)
#include <arm_neon.h>
#endif

namespace {

#if defined(AVX512)
constexpr int kBytes = 64, kRegisters = 32;
#elif defined(AVX2)
constexpr int kBytes = 32, kRegisters = 16;
#elif defined(__aarch64__)
constexpr int kBytes = 16, kRegisters = 32;
#else
constexpr int kBytes = 16, kRegisters = 16;
#endif

using Ints = int32_t __attribute__((vector_size(kBytes)));
using Words = uint32_t __attribute__((vector_size(kBytes)));
using Shorts = int16_t __attribute__((vector_size(kBytes)));
using Bytes = int8_t __attribute__((vector_size(kBytes)));
using Floats = float __attribute__((vector_size(kBytes)));

constexpr int kLine = 64;  // bytes of four inputs
constexpr int kWide = 16;  // outputs of a line in the low halves of its bytes, and as many in the high halves
constexpr int kLanes = kBytes / 4, kParts = kWide / kLanes;  // a line is read as `kParts` vectors

inline int64_t divide_up(int64_t a, int64_t b) { return (a + b - 1) / b; }

template <typename Vector>
Vector load(const void* from) {
  Vector a;
  std::memcpy(&a, from, sizeof a);
  return a;
}

inline Ints broadcast(int32_t word) { return Ints{} + word; }
inline Ints low(Ints bytes) { return bytes & 0x0f0f0f0f; }
inline Ints high(Ints bytes) { return low(Ints(Words(bytes) >> 4)); }

// Reads a byte with a sign for each lane.
inline Ints load_bytes_as_lanes(const int8_t* from) {
#if defined(AVX512) && defined(__AVX512F__)
  return Ints(_mm512_cvtepi8_epi32(load<__m128i>(from)));
#elif defined(AVX2) && defined(__AVX2__)
  return Ints(_mm256_cvtepi8_epi32(_mm_cvtsi64_si128(load<int64_t>(from))));
#else
  Ints lanes;
  for (int lane = 0; lane < kLanes; ++lane) lanes[lane] = from[lane];
  return lanes;
#endif
}

// Keeps the compiler from regrouping a chain of additions, for which it would run out of registers.
inline Ints keep_order(Ints a) {
#if defined(__AVX2__)
  asm("" : "+v"(a));
#endif
  return a;
}

#if defined(VNNI) || defined(AVXVNNI)
constexpr bool kNarrow = false;
#if defined(VNNI)
inline Ints add(Ints sums, Ints codes, Ints x) {
  return keep_order(Ints(_mm512_dpbusd_epi32(__m512i(sums), __m512i(codes), __m512i(x))));
}
inline Ints add_times(Ints whole, Ints sums, Ints steps) {
  return Ints(_mm512_dpwssd_epi32(__m512i(whole), __m512i(sums), __m512i(steps)));
}
#else
inline Ints add(Ints sums, Ints codes, Ints x) {
  return keep_order(Ints(_mm256_dpbusd_avx_epi32(__m256i(sums), __m256i(codes), __m256i(x))));
}
inline Ints add_times(Ints whole, Ints sums, Ints steps) {
  return Ints(_mm256_dpwssd_avx_epi32(__m256i(whole), __m256i(sums), __m256i(steps)));
}
#endif
inline Ints total(Ints sums) { return sums; }
inline int32_t as_step(int step) { return uint16_t(step); }  // meets the low half of a sum, which holds all of it

#elif defined(DOTPROD)
constexpr bool kNarrow = false;
inline Ints add(Ints sums, Ints codes, Ints x) { return Ints(vdotq_s32(int32x4_t(sums), int8x16_t(codes), int8x16_t(x))); }
inline Ints add_times(Ints whole, Ints sums, Ints steps) { return whole + sums * steps; }
inline Ints total(Ints sums) { return sums; }
inline int32_t as_step(int step) { return step; }

#else
constexpr bool kNarrow = true;
#if defined(AVX512)
inline Shorts pairs_of_bytes(Ints a, Ints b) { return Shorts(_mm512_maddubs_epi16(__m512i(a), __m512i(b))); }
inline Ints pairs_of_shorts(Ints a, Ints b) { return Ints(_mm512_madd_epi16(__m512i(a), __m512i(b))); }
#elif defined(AVX2)
inline Shorts pairs_of_bytes(Ints a, Ints b) { return Shorts(_mm256_maddubs_epi16(__m256i(a), __m256i(b))); }
inline Ints pairs_of_shorts(Ints a, Ints b) { return Ints(_mm256_madd_epi16(__m256i(a), __m256i(b))); }
#else
inline Shorts pairs_of_bytes(Ints a, Ints b) {
  return (Shorts(a) & 255) * (Shorts(Words(b) << 8) >> 8) + (Shorts(a) >> 8) * (Shorts(b) >> 8);
}
inline Ints pairs_of_shorts(Ints a, Ints b) { return ((Ints(Words(a) << 16) >> 16) + (a >> 16)) * (b >> 16); }
#endif
inline Ints add(Ints sums, Ints codes, Ints x) { return keep_order(Ints(Shorts(sums) + pairs_of_bytes(codes, x))); }
inline Ints add_times(Ints whole, Ints sums, Ints steps) { return whole + pairs_of_shorts(sums, steps); }
inline int32_t as_step(int step) { return int32_t(uint16_t(step) * 0x10001u); }
inline Ints total(Ints sums) { return pairs_of_shorts(sums, broadcast(as_step(1))); }
#endif

constexpr bool kIsX86 = kBytes >= 32;          // with AVX2 at least
constexpr bool kHasVnni = kIsX86 && !kNarrow;  // then `add` takes codes up to 255

// Adds the two products of the 16-bit halves of each lane, where an instruction does that.
#if defined(AVX512) || defined(AVX2)
constexpr bool kHasPairs = true;
inline Ints add_halves(Ints sums, Ints a, Ints b) { return keep_order(add_times(sums, a, b)); }
#else
constexpr bool kHasPairs = false;
Ints add_halves(Ints sums, Ints a, Ints b);
#endif

// The lane whose `total` is a given even number.
inline int32_t as_sum(int even) { return kNarrow ? as_step(even / 2) : even; }

// Brings a part of a weight into the second cache, a few lines at a time, while an innermost loop multiplies the part before it.
struct Prefetcher {
  const uint8_t *next = nullptr, *end = nullptr;

  template <int kLines>
  void ask_for() {
    if (next >= end) return;
    for (int line = 0; line < kLines; ++line, next += kLine) __builtin_prefetch(next, 0, 2);
  }
};

// An aligned buffer of `number` vectors, which the thread keeps for its next call.  Each `kUse` has a buffer of its own.
template <typename Vector, int kUse>
Vector* scratch(size_t number) {
  struct alignas(kBytes) Aligned {
    char bytes[kBytes];
  };
  static thread_local std::vector<Aligned> room;
  if (room.size() < number) room.resize(number);
  return reinterpret_cast<Vector*>(room.data());
}

}  // namespace
