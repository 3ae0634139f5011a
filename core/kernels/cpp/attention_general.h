// Attention in float32 with any masks, biases, layouts and sizes of heads: `GeneralAttention` of attention.h.
//
// A part of attention.cpp.  Here keys lie in the lanes of vectors, so that rows of masks and biases are read as they are
// stored, and a short sequence wastes no lanes.  A tile of a few queries holds its scores of all keys, takes their softmax,
// and mixes the values.  With relative positions it multiplies only by the distances that its own queries have to the keys, about
// half of all.

#pragma once

#include <algorithm>
#include <limits>
#include <utility>

#include "attention.h"
#include "vector_math.h"
#include "vectors.h"

namespace {

constexpr int kTileQueries = 6;     // with two sums each and their operands, they fill 16 registers
constexpr int kPanel = 2 * kLanes;  // keys, or dimensions of values, that a tile multiplies at once
constexpr float kInfinity = std::numeric_limits<float>::infinity();
constexpr float kLogOfSmallest = -87.33654f;  // of the smallest normal float; XLA flushes smaller exponentials to zero
constexpr float kVanishingGap = 89;           // a score that lies so far below the largest has a weight of exactly zero

// Transposes `kLanes` vectors.  Each stage swaps the off-diagonal blocks of `kHalf` rows and lanes.
template <int kHalf = kLanes / 2, int... kLane>
__attribute__((always_inline)) inline void transpose(Floats* rows, std::integer_sequence<int, kLane...> lanes) {
  if constexpr (kHalf > 0) {
#pragma GCC unroll 16
    for (int row = 0; row < kLanes; ++row) {
      if (row & kHalf) continue;
      const Floats a = rows[row], b = rows[row + kHalf];
      rows[row] = shuffle<(kLane & kHalf ? kLanes + kLane - kHalf : kLane)...>(a, b);
      rows[row + kHalf] = shuffle<(kLane & kHalf ? kLanes + kLane : kLane + kHalf)...>(a, b);
    }
    transpose<kHalf / 2>(rows, lanes);
  }
}

// Multiplies `kRows` rows of `steps` numbers by a panel [steps, kPanel], and calls `use(row, half, sum)` with the results.
template <int kRows, typename Use>
__attribute__((always_inline)) inline void multiply_panel(const float* rows, size_t row_stride, const float* panel,
                                                          size_t panel_stride, int steps, Use use) {
  Floats sums[kRows][2] = {};
#pragma GCC unroll 4
  for (int step = 0; step < steps; ++step, panel += panel_stride) {
    const Floats first = load<Floats>(panel), second = load<Floats>(panel + kLanes);
#pragma GCC unroll 6
    for (int row = 0; row < kRows; ++row) {
      const float factor = rows[row * row_stride + step];
      sums[row][0] += first * factor, sums[row][1] += second * factor;
    }
  }
#pragma GCC unroll 6
  for (int row = 0; row < kRows; ++row) use(row, 0, sums[row][0]), use(row, 1, sums[row][1]);
}

// One matrix of `Matrices`.
template <typename Element>
struct Matrix {
  Element* data = nullptr;
  size_t row_stride = 0, column_stride = 0;

  Matrix() = default;
  Matrix(const Matrices<Element>& all, const int* head, int axes)
      : data(all.data), row_stride(all.row_stride), column_stride(all.column_stride) {
    for (int axis = 0; axis < axes; ++axis) data += head[axis] * all.head_strides[axis];
  }

  Element* row(int index) const { return data + index * row_stride; }
};

// A row of a mask or bias as whole vectors.  It is copied only when it changes: most are shared by queries or heads.
template <typename Element>
class PaddedRow {
 public:
  PaddedRow(Floats* room, int keys, int padded_keys, float padding) : numbers_(reinterpret_cast<float*>(room)), keys_(keys) {
    std::fill(numbers_ + keys, numbers_ + padded_keys, padding);
  }

  const Floats* read(const Matrix<const Element>& matrix, int query) {
    const Element* const row = matrix.row(query);
    if (row != source_) {
      if (matrix.column_stride) std::copy_n(row, keys_, numbers_);
      else std::fill_n(numbers_, keys_, float(*row));
      source_ = row;
    }
    return reinterpret_cast<const Floats*>(numbers_);
  }

 private:
  float* const numbers_;
  const int keys_;
  const Element* source_ = nullptr;
};

// Computes heads one after the other, in the buffers of one thread.
class HeadWorker {
 public:
  explicit HeadWorker(const GeneralAttention& a)
      : a_(a),
        padded_keys_((a.keys + kPanel - 1) / kPanel * kPanel),
        vectors_(padded_keys_ / kLanes),
        value_panels_((a.value_size + kPanel - 1) / kPanel),
        copies_values_(a.queries > 2 * kTileQueries),
        scores_(scratch<Floats, 7>(size_t(kTileQueries + 3) * vectors_)),
        packed_keys_(scratch<Floats, 8>(size_t(vectors_) * a.size)),
        packed_values_(scratch<Floats, 9>(copies_values_ ? size_t(a.keys) * value_panels_ * 2 : 0)),
        distance_panels_(a.distance_key.data ? (a.queries + a.keys - 1 + kPanel - 1) / kPanel : 0),
        packed_distances_(scratch<Floats, 10>(size_t(distance_panels_) * 2 * a.size)),
        distance_scores_(scratch<Floats, 11>(distance_panels_ ? size_t(kTileQueries) * (vectors_ + kSpareVectors) : 0)),
        visible_row_(scores_ + size_t(kTileQueries) * vectors_, a.keys, padded_keys_, 0),
        bias_row_(scores_ + size_t(kTileQueries + 1) * vectors_, a.keys, padded_keys_, 0),
        fill_row_(scores_ + size_t(kTileQueries + 2) * vectors_, a.keys, padded_keys_, -kInfinity) {}

  // Computes the queries from `begin` up to `end` of the head with a flat index.
  void run(int index, int begin, int end) {
    select_head(index);
    for (int first = begin; first < end; first += kTileQueries) attend_tile<kTileQueries>(first, end - first);
  }

 private:
  static constexpr auto kEachLane = std::make_integer_sequence<int, kLanes>();
  static constexpr int kSpareVectors = 6;  // a tile's distances begin and end within a panel, and its queries shift them

  void select_head(int index) {
    int head[kMaxHeadAxes];
    const int axes = a_.head_axes;
    for (int axis = axes - 1; axis >= 0; index /= a_.head_shape[axis--]) head[axis] = index % a_.head_shape[axis];
    const Matrix<const float> key(a_.key, head, axes), value(a_.value, head, axes);
    // The heads of a group share keys and values, which then stay packed.
    if (key.data != key_.data || value.data != value_.data) packed_ = 0;
    key_ = key, value_ = value;
    query_ = {a_.query, head, axes}, output_ = {a_.output, head, axes}, visible_ = {a_.visible, head, axes};
    scale_ = {a_.scale, head, axes}, bias_ = {a_.bias, head, axes}, fill_ = {a_.fill, head, axes};
    if (!distance_panels_) return;
    const Matrix<const float> distance_key(a_.distance_key, head, axes);
    for (int panel = 0; distance_key.data != distance_key_.data && panel < distance_panels_; ++panel)
      pack_panel(distance_key, panel * kPanel, a_.queries + a_.keys - 1, packed_distances_);
    distance_key_ = distance_key, distance_query_ = {a_.distance_query, head, axes};
  }

  // The first dimension of a panel of values.  The last panel overlaps its neighbor rather than reach beyond the head.
  int panel_start(int panel) const { return std::min(panel * kPanel, a_.value_size - kPanel); }

  // Transposes `kPanel` of a matrix's `rows`, from `first` on, into their panel [size, kPanel] among `panels`.
  void pack_panel(const Matrix<const float>& matrix, int first, int rows, Floats* panels) const {
    for (int half = 0; half < 2; ++half) {
      const float* keys[kLanes];
      for (int lane = 0; lane < kLanes; ++lane) keys[lane] = matrix.row(std::min(first + half * kLanes + lane, rows - 1));
      Floats* const panel = panels + size_t(first / kLanes) * a_.size + half;
      for (int done = 0; done < a_.size; done += kLanes) {
        const int start = std::min(done, a_.size - kLanes);
        Floats square[kLanes];
#pragma GCC unroll 16
        for (int lane = 0; lane < kLanes; ++lane) square[lane] = load<Floats>(keys[lane] + start);
        transpose(square, kEachLane);
#pragma GCC unroll 16
        for (int lane = 0; lane < kLanes; ++lane) panel[2 * (start + lane)] = square[lane];
      }
    }
  }

  // Packs the first `length` keys as panels [size, kPanel], and their values as panels [keys, kPanel].
  void pack(int length) {
    for (; packed_ < length; packed_ += kPanel) {
      pack_panel(key_, packed_, a_.keys, packed_keys_);
      for (int key = packed_; copies_values_ && key < std::min(packed_ + kPanel, a_.keys); ++key)
        for (int panel = 0; panel < value_panels_; ++panel) {
          const float* const from = value_.row(key) + panel_start(panel);
          Floats* const to = packed_values_ + 2 * (size_t(panel) * a_.keys + key);
          to[0] = load<Floats>(from), to[1] = load<Floats>(from + kLanes);
        }
    }
  }

  // The number of keys up to the last that one of some queries sees, in whole panels; all keys if hidden ones differ in score.
  int visible_length(int first, int number) const {
    if (!visible_.column_stride || fill_.column_stride) return a_.keys;
    int length = 1;
    for (int query = first + (visible_.row_stride ? number - 1 : 0); query >= first; --query) {
      const uint8_t* const visible = visible_.row(query);
      int end = a_.keys;
      while (end - 8 >= length && !load<uint64_t>(visible + end - 8)) end -= 8;
      while (end > length && !visible[end - 1]) --end;
      length = end;
    }
    return std::min(a_.keys, (length + kPanel - 1) / kPanel * kPanel);
  }

  // Attention of up to `kRows` queries.
  template <int kRows>
  void attend_tile(int first, int number) {
    if constexpr (kRows > 1) {
      if (number < kRows) return attend_tile<kRows - 1>(first, number);
    }
    // Hidden keys at the end are skipped, unless they have weight: as they do for a query that sees no key.
    Floats largest[kRows], factors[kRows];
    int length = visible_length(first, kRows);
    for (;; length = a_.keys) {
      pack(length);
      multiply_keys<kRows>(query_, first, packed_keys_, length, scores_, vectors_);
      if (distance_panels_) add_distances<kRows>(first, length);
      bool skips_no_weight = true;
      for (int row = 0; row < kRows; ++row) {
        largest[row] = finish_scores(row, first + row, length);
        skips_no_weight &= largest[row][0] - *fill_.row(first + row) > kVanishingGap;
      }
      if (skips_no_weight || length == a_.keys) break;
    }
    for (int row = 0; row < kRows; ++row) {
      factors[row] = 1 / exponentiate(row, largest[row], length);
      if (!a_.is_shifted && largest[row][0] < kLogOfSmallest) factors[row] = fill(std::numeric_limits<float>::quiet_NaN());
    }
    mix_values<kRows>(first, length, factors);
  }

  // Writes the products of queries with the first `length` packed keys to rows of `vectors`.
  template <int kRows>
  __attribute__((noinline)) void multiply_keys(const Matrix<const float>& query, int first, const Floats* keys, int length,
                                               Floats* scores, size_t vectors) const {
    const float* const queries = query.row(first);
    const size_t stride = query.row_stride;
    const int size = a_.size;
    const float* panel = reinterpret_cast<const float*>(keys);
    for (int key = 0; key < length; key += kPanel, panel += size_t(kPanel) * size, scores += 2)
      multiply_panel<kRows>(queries, stride, panel, kPanel, size, [&](int row, int half, Floats sum) { scores[row * vectors + half] = sum; });
  }

  // Adds the term of relative positions to the scores of the first `length` keys.
  template <int kRows>
  void add_distances(int first, int length) const {
    const int of_first = a_.queries - 1 - first;  // the distance key that the first query needs for key 0; later ones, earlier ones
    const int begin = (of_first - (kRows - 1)) / kPanel * kPanel;
    const size_t vectors = vectors_ + kSpareVectors;
    const Floats* const keys = packed_distances_ + size_t(begin / kLanes) * a_.size;
    multiply_keys<kRows>(distance_query_, first, keys, of_first + length - begin, distance_scores_, vectors);
    for (int row = 0; row < kRows; ++row) {
      const float* const terms = reinterpret_cast<const float*>(distance_scores_ + row * vectors) + of_first - row - begin;
      Floats* const scores = scores_ + size_t(row) * vectors_;
      for (int i = 0; i * kLanes < length; ++i) scores[i] += load<Floats>(terms + i * kLanes);
    }
  }

  // Applies scale, bias and mask to a row of products; returns the largest score in all lanes.
  Floats finish_scores(int row, int query, int length) {
    const Floats *visible = visible_row_.read(visible_, query), *bias = bias_row_.read(bias_, query), *hidden = fill_row_.read(fill_, query);
    const float scale = *scale_.row(query);
    Floats* const scores = scores_ + size_t(row) * vectors_;
    Floats largest[] = {fill(-kInfinity), fill(-kInfinity)};
    for (int i = 0; i * kLanes < length; i += 2)
      for (int half = 0; half < 2; ++half) {
        const Floats score = visible[i + half] > 0 ? scores[i + half] * scale + bias[i + half] : hidden[i + half];
        scores[i + half] = score, largest[half] = larger(largest[half], score);
      }
    return reduce_lanes(larger(largest[0], largest[1]), larger, kEachLane);
  }

  // Turns a row of scores into the numerators of their softmax; returns the denominator in all lanes.
  Floats exponentiate(int row, Floats largest, int length) const {
    Floats* const scores = scores_ + size_t(row) * vectors_;
    Floats total = {};
    for (int i = 0; i * kLanes < length; i += 2) {
      const Floats first = power_of_two<true>((scores[i] - largest) * kLog2OfE);
      const Floats second = power_of_two<true>((scores[i + 1] - largest) * kLog2OfE);
      scores[i] = first, scores[i + 1] = second, total += first + second;
    }
    return reduce_lanes(total, [](Floats a, Floats b) { return a + b; }, kEachLane);
  }

  // Writes the outputs: the rows of numerators times the first `length` values, times a factor for each row.
  template <int kRows>
  __attribute__((noinline)) void mix_values(int first, int length, const Floats* factors) const {
    const float* const weights = reinterpret_cast<const float*>(scores_);
    const size_t output_stride = output_.row_stride, value_stride = copies_values_ ? kPanel : value_.row_stride;
    for (int panel = 0; panel < value_panels_; ++panel) {
      const float* const values = copies_values_ ? reinterpret_cast<const float*>(packed_values_ + 2 * size_t(panel) * a_.keys)
                                                 : value_.data + panel_start(panel);
      float* const outputs = output_.row(first) + panel_start(panel);
      multiply_panel<kRows>(weights, padded_keys_, values, value_stride, length, [&](int row, int half, Floats sum) {
        const Floats mixed = sum * factors[row];
        std::memcpy(outputs + row * output_stride + half * kLanes, &mixed, sizeof mixed);
      });
    }
  }

  const GeneralAttention& a_;
  const int padded_keys_, vectors_, value_panels_;
  const bool copies_values_;  // which pays if several tiles read them
  Floats *const scores_, *const packed_keys_, *const packed_values_;
  const int distance_panels_;  // 0 without relative positions
  Floats *const packed_distances_, *const distance_scores_;
  PaddedRow<uint8_t> visible_row_;
  PaddedRow<float> bias_row_, fill_row_;
  int packed_ = 0;  // keys
  Matrix<const float> query_, key_, value_, scale_, bias_, fill_, distance_query_, distance_key_;
  Matrix<const uint8_t> visible_;
  Matrix<float> output_;
};

// Shares the heads among threads, and their tiles of queries too where there are few heads.
inline void attend_general(const GeneralAttention& a, const Helpers* helpers) {
  constexpr int kTasksOfThread = 4;  // even out the speeds of threads
  int64_t heads = 1;
  for (int axis = 0; axis < a.head_axes; ++axis) heads *= a.head_shape[axis];
  if (double(heads) * (a.queries + 2) * a.keys * a.size < kWakeAttention) helpers = nullptr;
  const int64_t tiles_of_head = (a.queries + kTileQueries - 1) / kTileQueries, tiles = heads * tiles_of_head;
  const int tasks = int(std::min<int64_t>(tiles, helpers && helpers->number > 1 ? kTasksOfThread * helpers->number : 1));
  run_each(tasks, helpers, [&](int task) {
    HeadWorker worker(a);
    const int64_t begin = tiles * task / tasks, end = tiles * (task + 1) / tasks;
    for (int64_t head = begin / tiles_of_head; head * tiles_of_head < end; ++head) {
      const auto query_of = [&](int64_t tile) { return int(std::clamp<int64_t>((tile - head * tiles_of_head) * kTileQueries, 0, a.queries)); };
      worker.run(int(head), query_of(begin), query_of(end));
    }
  });
}

}  // namespace
