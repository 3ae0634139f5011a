// The arguments of the attention kernels.

#pragma once

#include "calls.h"

constexpr double kWakeAttention = 1e6;  // products that are worth waking a thread
constexpr int kMaxHeadAxes = 8;        // axes that count heads: of the batch, of heads, of groups, and those that `vmap` adds
constexpr int kMinHeadSize = 32;       // two of the widest vectors

// A matrix for each head, anywhere in an array.  Strides count elements, and are 0 along an axis that is broadcast.
template <typename Element>
struct Matrices {
  Element* data;
  size_t head_strides[kMaxHeadAxes];
  size_t row_stride, column_stride;
};

// Attention as any function may write it: softmax(visible ? scale * query key^T + bias : fill) value.  With relative
// positions, the product of query q and key k gains that of `distance_query` q and `distance_key` k - q + queries - 1.
struct GeneralAttention {
  Matrices<const float> query, key, value;  // [queries, size], [keys, size] and [keys, value_size], with contiguous rows
  Matrices<const uint8_t> visible;          // [queries, keys], with a column stride of 0 or 1 like the next three
  Matrices<const float> scale, bias, fill;
  Matrices<const float> distance_query, distance_key;  // [queries, size] and [queries + keys - 1, size]; or null
  Matrices<float> output;  // [queries, value_size], with contiguous rows
  int head_axes, head_shape[kMaxHeadAxes];
  int queries, keys;     // at least 1
  int size, value_size;  // at least `kMinHeadSize`
  bool is_shifted;       // the softmax subtracts the largest score; without that, it is NaN where all exponentials vanish
};

// The arrays of attention.  A query that sees no key gets zeros.
struct Attention {
  const float* query;       // [batch, queries, heads, size]
  const void *key, *value;  // [batch, keys, heads, size], or with `heads_first` [batch, heads, keys, size]
  const uint8_t* visible;   // [batch, masks, keys], 0 or 1
  float* output;            // [batch, queries, heads, size]
  int batch, queries, keys, heads;
  int size;   // 64 or 128
  int masks;  // one for each query, or 1
  bool heads_first;
  bool is_half;  // keys and values are bfloat16, not float32
  const GeneralAttention* general;  // unless null, this is computed, and the other fields are not read
};

extern "C" {
using Attend = void(const Attention* attention, const Helpers* helpers);
Attend attend;
}
