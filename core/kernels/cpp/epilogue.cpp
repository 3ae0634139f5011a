// What follows a product or a convolution: bias, residual and activation, and layer normalization.

#include "epilogue.h"

#include <cmath>

namespace {

constexpr int kTaskNumbers = 1 << 15;  // that a thread normalizes at a time; fewer are not worth waking it

// The mean of `term(x)` over a row; `term` takes vectors and single numbers.
template <typename Term>
float mean_of(const float* x, int width, Term term) {
  Floats sums[2] = {};  // so that an addition need not wait for the one before
  int i = 0;
  for (; i + 2 * kLanes <= width; i += 2 * kLanes)
    for (int half = 0; half < 2; ++half) sums[half] += term(load<Floats>(x + i + half * kLanes));
  const auto plus = [](Floats a, Floats b) { return a + b; };
  float sum = reduce_lanes(sums[0] + sums[1], plus, std::make_integer_sequence<int, kLanes>())[0];
  for (; i < width; ++i) sum += term(x[i]);
  return sum / width;
}

void normalize_row(const LayerNorm& layer, const float* x, float* __restrict y) {
  const float mean = mean_of(x, layer.width, [](auto a) { return a; });
  const float variance = mean_of(x, layer.width, [mean](auto a) { return (a - mean) * (a - mean); });
  const float inverse = 1 / std::sqrt(variance + layer.epsilon);
  const float *const scale = layer.scale, *const bias = layer.bias;
  for (int i = 0, width = layer.width; i < width; ++i) y[i] = (x[i] - mean) * inverse * scale[i] + bias[i];
}

}  // namespace

void Epilogue::apply(float* tile, int rows, int columns) const {
  const size_t first_column = (tile - results) % outputs, vectors = divide_up(columns, kLanes);
  Floats* const room = scratch<Floats, 0>(2 * vectors);
  float *const numbers = reinterpret_cast<float*>(room), *const end = numbers + columns;
  for (int row = 0; row < rows; ++row, tile += outputs) {
    std::copy_n(tile, columns, numbers);
    if (bias) std::transform(numbers, end, bias + first_column, numbers, std::plus<>());
    std::transform(numbers, end, numbers, [times = factor](float y) { return y * times; });
    if (residual) std::transform(numbers, end, residual + (tile - results), numbers, std::plus<>());
    activate(activation, room, room + vectors, vectors);
    std::copy_n(numbers, columns, tile);
  }
}

extern "C" void normalize(const LayerNorm* layer, const float* x, int rows, float* y, const Helpers* helpers) {
  const size_t width = layer->width, task_rows = divide_up(kTaskNumbers, width);
  run_each(divide_up(rows, task_rows), helpers, [&](int task) {
    for (size_t row = task * task_rows; row < std::min<size_t>(rows, (task + 1) * task_rows); ++row)
      normalize_row(*layer, x + row * width, y + row * width);
  });
}
