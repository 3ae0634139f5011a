// Scaled dot-product attention that never holds the matrix of scores, for `core.layers.attention`.
//
// Compiled for each set of vector instructions, like products.cpp.  Few queries, as in a step of decoding, stream the keys
// and values from memory once.  Many queries lie in the lanes of vectors and pass over blocks of keys with a running
// softmax (T. Dao et al., "FlashAttention", 2022, arXiv:2205.14135).  With keys and values in bfloat16 on x86, their
// products are those of 16-bit integers, which are twice as fast as float32.

#include <algorithm>
#include <cmath>
#include <type_traits>
#include <utility>

#include "attention.h"
#include "attention_general.h"
#include "vector_math.h"
#include "vectors.h"

namespace {

constexpr float kMaskedScore = -1e30f;  // score of a key that is not visible
constexpr int kMaxStreamedQueries = 8;            // more queries are multiplied in blocks
constexpr int kBlock = 64;         // keys of a block
constexpr int kRows = 4;           // keys or dimensions of a tile
// Largest integers in lanes and in rows: 128 of their products stay within 32 bits.
constexpr float kLaneRange = 4095, kRowRange = 4095;

// One head of one sequence.
template <typename Element>
struct Head {
  const Attention& all;
  const float* queries;
  const Element *keys, *values;
  const uint8_t* visible;
  float* outputs;
  size_t stride, row;  // from key to key, from query to query
  int length = 0;      // up to the last key that a query sees
  float scale;         // of products, to exponents of two

  Head(const Attention& a, int index) : all(a), scale(1.44269504f / std::sqrt(float(a.size))) {
    const size_t sequence = index / a.heads, head = index % a.heads;
    row = size_t(a.heads) * a.size, stride = a.heads_first ? a.size : row;
    const size_t first = sequence * a.keys * row + head * a.size * (a.heads_first ? a.keys : 1);
    keys = static_cast<const Element*>(a.key) + first, values = static_cast<const Element*>(a.value) + first;
    queries = a.query + sequence * a.queries * row + head * a.size, outputs = a.output + (queries - a.query);
    visible = a.visible + sequence * a.masks * a.keys;
    for (int mask = 0; mask < a.masks; ++mask) {
      int end = a.keys;
      while (end > length && !mask_of(mask)[end - 1]) --end;
      length = end;
    }
  }

  const uint8_t* mask_of(int query) const { return visible + size_t(std::min(query, all.masks - 1)) * all.keys; }
};

// Two vectors of elements: of bfloat16 the even and the odd ones, see `place`.
inline void load_two(const float* x, Floats* to) { to[0] = load<Floats>(x), to[1] = load<Floats>(x + kLanes); }
inline void load_two(const uint16_t* x, Floats* to) { to[0] = Floats(load<Words>(x) << 16), to[1] = Floats(load<Words>(x) & 0xffff0000); }

// Where `load_two` puts an element.
template <typename Element>
int place(int i) { return sizeof(Element) == 4 ? i : i / (2 * kLanes) * 2 * kLanes + i % 2 * kLanes + i % (2 * kLanes) / 2; }

inline float as_float(float x) { return x; }
inline float as_float(uint16_t x) { const uint32_t word = uint32_t(x) << 16; return load<float>(&word); }

// Adds neighboring lanes of two vectors; repeated, it gives the sums of `kLanes` vectors as one vector.
template <int... kLane>
Floats fold(Floats a, Floats b, std::integer_sequence<int, kLane...>) {
#if defined(__clang__)
  return __builtin_shufflevector(a, b, (2 * kLane)...) + __builtin_shufflevector(a, b, (2 * kLane + 1)...);
#else
  return __builtin_shuffle(a, b, Ints{(2 * kLane)...}) + __builtin_shuffle(a, b, Ints{(2 * kLane + 1)...});
#endif
}

// Attention of a few queries, one after the other: the scores of all keys, their softmax, and the weighted sum of the values.
template <typename Element, int kSize>
void attend_streaming(const Head<Element>& head) {
  constexpr int kVectors = kSize / kLanes, kAhead = 16;  // keys
  const int length = head.length, groups = (length + kLanes - 1) / kLanes;
  Floats* const scores = scratch<Floats, 5>(groups + 1);
  float* const weights = reinterpret_cast<float*>(scores);
  for (int index = 0; index < head.all.queries; ++index) {  // later ones find keys and values in the cache
    float moved[kSize];
    Floats query[kVectors], two[2], running_max = fill(kMaskedScore), total = {}, sums[kVectors] = {};
    for (int i = 0; i < kSize; ++i) moved[place<Element>(i)] = head.queries[index * head.row + i] * head.scale;
    std::memcpy(query, moved, sizeof query);
    const auto fetch = [&](const Element* x) {
      for (int i = 0; i < kSize; i += 64 / sizeof(Element)) __builtin_prefetch(x + kAhead * head.stride + i);
    };
    for (int group = 0; group < groups; ++group) {
      Floats products[kLanes];
      for (int lane = 0; lane < kLanes; ++lane) {
        const Element* key = head.keys + std::min(group * kLanes + lane, length - 1) * head.stride;
        fetch(key), products[lane] = Floats{};
        for (int i = 0; i < kVectors; i += 2) load_two(key + i * kLanes, two), products[lane] += two[0] * query[i] + two[1] * query[i + 1];
      }
#pragma GCC unroll 4
      for (int left = kLanes / 2; left; left /= 2)
#pragma GCC unroll 8
        for (int i = 0; i < left; ++i) products[i] = fold(products[2 * i], products[2 * i + 1], std::make_integer_sequence<int, kLanes>());
      scores[group] = products[0];
    }
    const uint8_t* __restrict visible = head.mask_of(index);
    for (int key = 0; key < length; ++key) weights[key] = visible[key] ? weights[key] : kMaskedScore;
    std::fill(weights + length, weights + groups * kLanes, kMaskedScore);
    for (int group = 0; group < groups; ++group) running_max = larger(running_max, scores[group]);
    float largest = kMaskedScore / 2, sum = 0;
    for (int lane = 0; lane < kLanes; ++lane) largest = std::max(largest, running_max[lane]);
    for (int group = 0; group < groups; ++group) total += scores[group] = power_of_two<true>(scores[group] - largest);
    for (int lane = 0; lane < kLanes; ++lane) sum += total[lane];
    for (int key = 0; key < length; ++key) {
      const Element* value = head.values + key * head.stride;
      fetch(value);
      for (int i = 0; i < kVectors; i += 2)
        load_two(value + i * kLanes, two), sums[i] += two[0] * weights[key], sums[i + 1] += two[1] * weights[key];
    }
    for (int i = 0; i < kVectors; ++i) query[i] = sums[i] / std::max(sum, 1e-30f);
    std::memcpy(moved, query, sizeof moved);
    for (int i = 0; i < kSize; ++i) head.outputs[index * head.row + i] = moved[place<Element>(i)];
  }
}

// Attention of many queries.  A word holds a float, or with `kPairs` two 16-bit integers: neighboring dimensions of a query
// or key, or the weights and values of neighboring keys.
template <typename Element, int kSize, bool kPairs>
class Blocks {
  using Sum = std::conditional_t<kPairs, Ints, Floats>;
  static constexpr int kPerWord = kPairs ? 2 : 1, kVectors = kRegisters == 32 ? 4 : kPairs ? 2 : 3;  // vectors of queries
  static constexpr int kQueries = kVectors * kLanes;

 public:
  // Copies the head's keys and values into words, padded to whole blocks by repeating the last.
  explicit Blocks(const Head<Element>& head) : head_(head), blocks_((head.length + kBlock - 1) / kBlock) {
    const size_t words = size_t(blocks_) * kBlock * kSize / kPerWord;
    keys_ = scratch<int32_t, 6>(2 * words / kLanes + 1), values_ = keys_ + words;
    key_unit_ = unit(head.keys), value_unit_ = unit(head.values);
    const float by_key = 1 / key_unit_, by_value = 1 / value_unit_;
    for (int key = 0; key < blocks_ * kBlock; key += kPerWord) {
      const auto at = [&](const Element* x, int next) { return x + std::min(key + next, head.length - 1) * head.stride; };
      const Element *__restrict first = at(head.values, 0), *__restrict second = at(head.values, kPerWord - 1);
      for (int i = 0; i < kSize; ++i) values_[size_t(key / kPerWord) * kSize + i] = word(first[i], second[i], by_value);
      for (int next = 0; next < kPerWord; ++next) {
        const Element* __restrict from = at(head.keys, next);
        int32_t* __restrict to = keys_ + size_t(key + next) * kSize / kPerWord;
        for (int i = 0; i < kSize / kPerWord; ++i) to[i] = word(from[kPerWord * i], from[kPerWord * i + kPerWord - 1], by_key);
      }
    }
  }

  void run(int begin, int end) const {
    for (int first = begin; first < end; first += kQueries) attend(first, std::min(kQueries, end - first));
  }

 private:
  // The value of the integer 1 among keys or values, by their largest magnitude; 1 where words hold floats.
  float unit(const Element* x) const {
    if (!kPairs) return 1;
    int16_t largest = 0;
    for (int key = 0; key < head_.length; ++key)
      for (int i = 0; i < kSize; ++i) largest = std::max<int16_t>(largest, uint16_t(x[key * head_.stride + i]) & 0x7fff);
    return std::max(as_float(uint16_t(largest)), 1e-30f) / kRowRange;
  }

  // Two elements times a factor as 16-bit integers in one word; without pairs, the first as a float.
  static int32_t word(Element a, Element b, float factor) {
    const float first = as_float(a) * factor + (kPairs ? 0x1.8p23f : 0), second = as_float(b) * factor + 0x1.8p23f;
    return kPairs ? (load<uint32_t>(&first) & 0xffff) | load<uint32_t>(&second) << 16 : load<uint32_t>(&first);
  }

  // Two vectors times a factor as 16-bit integers in each lane; without pairs, the first as it is.
  static Sum words(Floats a, Floats b, Floats factor) {
    if constexpr (kPairs) return Ints((Words(a * factor + 0x1.8p23f) & 0xffff) | Words(b * factor + 0x1.8p23f) << 16);
    else return a;
  }

  // Calls `use(row, vector, sum)` with the products of `kRows` rows of words and `kSteps` vectors of lanes.
  template <int kSteps, int kDown, int kAlong, typename Use>
  __attribute__((always_inline)) static void multiply(const int32_t* rows, const Sum* lanes, Use use) {
    Sum sums[kRows][kVectors] = {};
#pragma GCC unroll 8
    for (int step = 0; step < kSteps; ++step)
#pragma GCC unroll 4
      for (int row = 0; row < kRows; ++row)
#pragma GCC unroll 4
        for (int i = 0; i < kVectors; ++i) {
          const int32_t* at = rows + row * kDown + step * kAlong;
          if constexpr (kPairs) sums[row][i] = add_halves(sums[row][i], lanes[step * kVectors + i], broadcast(*at));
          else sums[row][i] += lanes[step * kVectors + i] * load<float>(at);
        }
#pragma GCC unroll 4
    for (int row = 0; row < kRows; ++row)
#pragma GCC unroll 4
      for (int i = 0; i < kVectors; ++i) use(row, i, __builtin_convertvector(sums[row][i], Floats));
  }

  // Masks the scores of the block of keys from `start` on, for the queries from `first` on.
  void apply_mask(Floats (*scores)[kVectors], int start, int first) const {
    const int keys = std::min(kBlock, head_.length - start);
    for (int key = keys; key < kBlock; ++key) std::fill_n(scores[key], kVectors, fill(kMaskedScore));
    const bool is_shared = head_.all.masks == 1;
    for (int query = 0; query < (is_shared ? 1 : kQueries); ++query) {
      const uint8_t* visible = head_.mask_of(first + query) + start;
      for (int key = std::memchr(visible, 0, keys) ? 0 : keys; key < keys; ++key)
        if (!visible[key]) std::fill_n(reinterpret_cast<float*>(scores[key]) + query, is_shared ? kQueries : 1, kMaskedScore);
    }
  }

  // Attention of up to `kQueries` queries, one in each lane.  Where a block raises the running maximum of the scores, the
  // sums so far are scaled down to it.
  void attend(int first, int number) const {
    Floats mixed[kSize][kVectors] = {}, scores[kBlock][kVectors], units[kVectors], running_max[kVectors], total[kVectors] = {};
    Sum queries[kSize / kPerWord][kVectors], weights[kBlock / kPerWord][kVectors];
    const auto lanes = reinterpret_cast<float(*)[kQueries]>(mixed);
    for (int query = 0; query < number; ++query)
      for (int i = 0; i < kSize; ++i) lanes[i][query] = head_.queries[(first + query) * head_.row + i];
    for (int i = 0; i < kVectors; ++i) {
      Floats range = fill(1e-30f), not_finite = {};  // integers would hide what is not finite
      for (auto& each : mixed) range = larger(range, magnitude(each[i])), not_finite += 0 * each[i];
      for (int d = 0; d < kSize; d += kPerWord) queries[d / kPerWord][i] = words(mixed[d][i], mixed[d + kPerWord - 1][i], kLaneRange / range);
      units[i] = (kPairs ? range / kLaneRange : fill(1)) * (key_unit_ * head_.scale) + not_finite, running_max[i] = fill(kMaskedScore / 2);
    }
    std::memset(mixed, 0, sizeof mixed);
    for (int start = 0; start < head_.length; start += kBlock) {
      for (int key = 0; key < kBlock; key += kRows)
        multiply<kSize / kPerWord, kSize / kPerWord, 1>(keys_ + size_t(start + key) * kSize / kPerWord, queries[0],
                                                [&](int row, int i, Floats sum) { scores[key + row][i] = sum * units[i]; });
      apply_mask(scores, start, first);
      Floats old_factor[kVectors], new_factor[kVectors];
      for (int i = 0; i < kVectors; ++i) {  // Weights are relative to the largest of the block, for the precision of integers.
        Floats maxima[] = {fill(kMaskedScore / 2), fill(kMaskedScore / 2)}, sum = {};
        for (int key = 0; key < kBlock; ++key) maxima[key % 2] = larger(maxima[key % 2], scores[key][i]);
        const Floats block_max = larger(maxima[0], maxima[1]), new_max = larger(running_max[i], block_max);
#pragma GCC unroll 2
        for (int key = 0; key < kBlock; key += kPerWord) {
          const Floats a = power_of_two<!kPairs>(scores[key][i] - block_max), b = kPairs ? power_of_two<false>(scores[key + kPerWord - 1][i] - block_max) : Floats{};
          weights[key / kPerWord][i] = words(a, b, fill(kLaneRange)), sum += a + b;
        }
        old_factor[i] = power_of_two<true>(running_max[i] - new_max), new_factor[i] = power_of_two<true>(block_max - new_max), running_max[i] = new_max;
        total[i] = total[i] * old_factor[i] + sum * new_factor[i];
      }
      for (int d = 0; d < kSize; d += kRows)
        multiply<kBlock / kPerWord, 1, kSize>(values_ + size_t(start / kPerWord) * kSize + d, weights[0],
                                          [&](int row, int i, Floats sum) { mixed[d + row][i] = mixed[d + row][i] * old_factor[i] + sum * new_factor[i]; });
    }
    for (int i = 0; i < kVectors; ++i) {
      const Floats factor = value_unit_ / (kPairs ? kLaneRange : 1) / larger(total[i], fill(1e-30f));
      for (auto& each : mixed) each[i] *= factor;
    }
    for (int query = 0; query < number; ++query)
      for (int i = 0; i < kSize; ++i) head_.outputs[(first + query) * head_.row + i] = lanes[i][query];
  }

  const Head<Element>& head_;
  const int blocks_;
  int32_t *keys_, *values_;  // [keys, size / per] and [keys / per, size] words
  float key_unit_, value_unit_;
};

// Shares the heads among threads, and their queries too where there are few heads.
template <typename Element, int kSize>
void attend_heads(const Attention& a, const Helpers* helpers) {
  const int heads = a.batch * a.heads, threads = helpers ? helpers->number : 1;
  const int parts = a.queries <= kMaxStreamedQueries ? 1 : std::max(1, std::min(a.queries / 256, 2 * threads / heads));  // of the queries
  run_each(heads * parts, helpers, [&](int task) {
    const Head<Element> head(a, task / parts);
    if (a.queries <= kMaxStreamedQueries) return attend_streaming<Element, kSize>(head);
    const auto bound = [&](int part) { return int(int64_t(a.queries) * part / parts); };
    Blocks<Element, kSize, kHasPairs && sizeof(Element) == 2>(head).run(bound(task % parts), bound(task % parts + 1));
  });
}

}  // namespace

extern "C" void attend(const Attention* a, const Helpers* helpers) {
  if (a->general) return attend_general(*a->general, helpers);
  const double seen = std::count(a->visible, a->visible + size_t(a->batch) * a->masks * a->keys, 1) / a->masks;
  if (seen * (a->queries + 2) * a->heads * a->size < kWakeAttention) helpers = nullptr;
  if (a->is_half) (a->size == 64 ? attend_heads<uint16_t, 64> : attend_heads<uint16_t, 128>)(*a, helpers);
  else (a->size == 64 ? attend_heads<float, 64> : attend_heads<float, 128>)(*a, helpers);
}
