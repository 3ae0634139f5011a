// An `Epilogue` for results that are still in registers; epilogue.cpp has it for those in memory.

#pragma once

#include "calls.h"
#include "matrix_registers.h"
#include "vector_math.h"

namespace {

// Sets x to x times the normal distribution function, with an error below 1e-6 beside that of rounding the result.  In one loop,
// the chain of instructions would be too long for the processor to overlap those of several vectors.
inline void apply_gelu(Floats* x, Floats* room, int count) {
  for (int i = 0; i < count; ++i) {
    // A minimax fit of the logarithm of the distribution's tail, from 0 to 6.  Beyond that it keeps falling.
    const Floats a = magnitude(x[i]);
    room[i] = -1 - a * (1.15107018f + a * (0.459368103f + a * (0.0523881957f + a * (-0.007300757f + a * 0.000502885712f))));
  }
  for (int i = 0; i < count; ++i) {
    const Floats tail = power_of_two<true>(room[i]);
    x[i] *= x[i] < 0 ? tail : 1 - tail;
  }
}

// Sets x to x times the logistic function.
inline void apply_silu(Floats* x, Floats* room, int count) {
  for (int i = 0; i < count; ++i) room[i] = power_of_two<true>(magnitude(x[i]) * -kLog2OfE);
  for (int i = 0; i < count; ++i) x[i] = (x[i] < 0 ? x[i] * room[i] : x[i]) / (1 + room[i]);
}

// Applies an activation to `count` vectors; `room` has as many.
__attribute__((noinline)) inline void activate(Epilogue::Activation activation, Floats* x, Floats* room, int count) {
  if (activation == Epilogue::kGelu) apply_gelu(x, room, count);
  if (activation == Epilogue::kSilu) apply_silu(x, room, count);
  for (int i = 0; activation == Epilogue::kRelu && i < count; ++i) x[i] = larger(x[i], Floats{});  // which keeps NaN
}

// Writes the vectors `result(row, i)` after their epilogue, `kVectors` in each of up to `kMatrixRows` rows.  y points at the
// first, which lies in a `column` of the results.
template <int kVectors, typename Result>
void write_with_epilogue(const Epilogue epilogue, float* y, int column, int rows, Result result) {
  const size_t stride = epilogue.outputs;
  const float* const residuals = epilogue.residual ? epilogue.residual + (y - epilogue.results) : nullptr;
  Floats bias[kVectors];
  for (int i = 0; i < kVectors; ++i) bias[i] = epilogue.bias ? load<Floats>(epilogue.bias + column + i * kLanes) : Floats{};
  const auto before_activation = [&](int row, int i) {
    const Floats scaled = (result(row, i) + bias[i]) * epilogue.factor;
    if (!residuals) return scaled;
    __builtin_prefetch(residuals + (row + rows) * stride + i * kLanes);  // for the tile below
    return scaled + load<Floats>(residuals + row * stride + i * kLanes);
  };
  const auto write = [&](auto vector_at) {
    for (int row = 0; row < rows; ++row)
      for (int i = 0; i < kVectors; ++i) {
        const Floats numbers = vector_at(row, i);
        std::memcpy(y + row * stride + i * kLanes, &numbers, sizeof numbers);
      }
  };
  if (epilogue.activation == Epilogue::kNone) return write(before_activation);
  if (epilogue.activation == Epilogue::kRelu) return write([&](int row, int i) { return larger(before_activation(row, i), Floats{}); });
  Floats tile[kMatrixRows * kVectors], room[kMatrixRows * kVectors];
  for (int row = 0; row < rows; ++row)
    for (int i = 0; i < kVectors; ++i) tile[row * kVectors + i] = before_activation(row, i);
  activate(epilogue.activation, tile, room, rows * kVectors);
  write([&](int row, int i) { return tile[row * kVectors + i]; });
}

}  // namespace
