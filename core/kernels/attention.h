// The arguments of the attention kernel.

#pragma once

#include "calls.h"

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
};

extern "C" {
using Attend = void(const Attention* attention, const Helpers* helpers);
Attend attend;
}
