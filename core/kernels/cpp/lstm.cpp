// The recursion of LSTM layers, with hidden states as numbers or as codes: `lstm` for recognition, with packed weights, and
// `lstm_forward` and `lstm_backward` for training, what `core.layers.recurrence` defines.
//
// Compiled for each set of vector instructions, like products.cpp.  In training a direction and some rows of the batch make
// one task, all frames of which run on one thread with the weights in its cache.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <vector>

#include "calls.h"
#include "sets.h"

namespace {

#if defined(AVX512)
constexpr int kBytes = 64, kParts = 4;
#elif defined(AVX2)
constexpr int kBytes = 32, kParts = 2;
#else
constexpr int kBytes = 16, kParts = 2;
#endif
using Floats = float __attribute__((vector_size(kBytes)));
constexpr int kLanes = kBytes / 4, kWidth = kParts * kLanes;
constexpr int kRows = 6;  // times kParts sums fit into the registers

// Products x W for `kTileRows` rows of x and the outputs of one panel.
template <int kTileRows>
void multiply_rows(const Floats* panel, const float* x, int inputs, Floats* sums) {
  Floats all[kTileRows][kParts] = {};
  for (int i = 0; i < inputs; ++i, panel += kParts) {
    Floats weights[kParts];
    for (int part = 0; part < kParts; ++part) weights[part] = panel[part];
    for (int row = 0; row < kTileRows; ++row)
      for (int part = 0; part < kParts; ++part) all[row][part] += weights[part] * x[size_t(row) * inputs + i];
  }
  std::memcpy(sums, all, sizeof all);
}

template <int kTileRows>
void multiply_up_to(int rows, const Floats* panel, const float* x, int inputs, Floats* sums) {
  if constexpr (kTileRows > 1) {
    if (rows < kTileRows) return multiply_up_to<kTileRows - 1>(rows, panel, x, inputs, sums);
  }
  multiply_rows<kTileRows>(panel, x, inputs, sums);
}

// A matrix [inputs, outputs], cut into panels [inputs, kWidth] that are read from front to back.
class Panels {
 public:
  Panels(const float* matrix, int inputs, int outputs, bool transposed = false) : inputs_(inputs), outputs_(outputs) {
    numbers_.resize(size_t(number()) * inputs * kParts);
    const size_t down = transposed ? 1 : outputs, across = transposed ? inputs : 1;
    float* to = reinterpret_cast<float*>(numbers_.data());
    for (int first = 0; first < outputs; first += kWidth)
      for (int i = 0; i < inputs; ++i, to += kWidth)
        for (int o = 0; o < std::min(kWidth, outputs - first); ++o) to[o] = matrix[i * down + (first + o) * across];
  }

  // y = x W for x [rows, inputs].
  void multiply(const float* x, int rows, float* y) const {
    const int tiles = (rows + kRows - 1) / kRows, tile_rows = (rows + tiles - 1) / tiles;  // equal parts
    for (int panel = 0; panel < number(); ++panel)
      for (int row = 0; row < rows; row += tile_rows) {
        const int here = std::min(tile_rows, rows - row), outputs = std::min(kWidth, outputs_ - panel * kWidth);
        const Floats* weights = numbers_.data() + size_t(panel) * inputs_ * kParts;
        Floats sums[kRows * kParts];
        multiply_up_to<kRows>(here, weights, x + size_t(row) * inputs_, inputs_, sums);
        for (int i = 0; i < here; ++i)
          std::memcpy(y + size_t(row + i) * outputs_ + panel * kWidth, sums + i * kParts, outputs * sizeof(float));
      }
  }

 private:
  int number() const { return (outputs_ + kWidth - 1) / kWidth; }
  int inputs_, outputs_;
  std::vector<Floats> numbers_;
};

// tanh(x) = (e^2x - 1) / (e^2x + 1), in a form that compilers vectorize, and that keeps every digit of e^2x - 1 near zero.
inline float fast_tanh(float x) {
  x = 2 * std::min(std::max(x, -10.0f), 10.0f);
  const int32_t power = int32_t(x * 1.44269504f + 128.5f) - 128;  // e^x = 2^power e^rest, |rest| <= log(2) / 2
  const float rest = (x - float(power) * 0.693359375f) + float(power) * 2.12194440e-4f;  // log(2) in two parts
  float sum = 1.0f / 5040;
  for (float factor : {1.0f / 720, 1.0f / 120, 1.0f / 24, 1.0f / 6, 0.5f, 1.0f}) sum = sum * rest + factor;
  const int32_t bits = (power + 127) << 23;
  float scale;
  std::memcpy(&scale, &bits, 4);
  const float expm1 = scale * (sum * rest) + (scale - 1);
  return expm1 / (expm1 + 2);
}

inline float sigmoid(float x) { return 0.5f * fast_tanh(0.5f * x) + 0.5f; }

// y = x W for a float32 weight [inputs, outputs], four inputs at a time.
void multiply_unpacked(const float* weight, const float* x, int rows, int inputs, int outputs, float* y) {
  std::fill_n(y, size_t(rows) * outputs, 0.0f);
  for (int row = 0; row < rows; ++row, x += inputs, y += outputs) {
    int i = 0;
    for (; i + 4 <= inputs; i += 4) {
      const float* w = weight + size_t(i) * outputs;
      const float a = x[i], b = x[i + 1], c = x[i + 2], d = x[i + 3];
      for (int j = 0; j < outputs; ++j)
        y[j] += a * w[j] + b * w[j + outputs] + c * w[j + 2 * outputs] + d * w[j + 3 * outputs];
    }
    for (; i < inputs; ++i)
      for (int j = 0; j < outputs; ++j) y[j] += x[i] * weight[size_t(i) * outputs + j];
  }
}

// The gates of one row from z = projected + scale sum, then its cell and hidden state.  `scale` may be null.
void advance(int size, const float* __restrict projected, const float* __restrict sum, const float* __restrict scale,
             const float* __restrict before, float* __restrict gates, float* __restrict cell, float* __restrict hidden) {
  const float *forget = gates + size, *candidate = forget + size, *output = candidate + size;
  if (scale) {
    for (int i = 0; i < 4 * size; ++i) gates[i] = projected[i] + sum[i] * scale[i];
  } else {
    for (int i = 0; i < 4 * size; ++i) gates[i] = projected[i] + sum[i];
  }
  for (int i = 0; i < 2 * size; ++i) gates[i] = sigmoid(gates[i]);
  for (int i = 2 * size; i < 3 * size; ++i) gates[i] = fast_tanh(gates[i]);
  for (int i = 3 * size; i < 4 * size; ++i) gates[i] = sigmoid(gates[i]);
  for (int i = 0; i < size; ++i) cell[i] = forget[i] * before[i] + gates[i] * candidate[i];
  for (int i = 0; i < size; ++i) hidden[i] = output[i] * fast_tanh(cell[i]);
}

// Backpropagates one row through one frame, and writes the gradient of z.  The hidden state has a gradient from the layer's
// output and one from the next frame.  `dcell` holds the gradient of this frame's cell, and receives that of the cell before.
void differentiate(int size, const float* __restrict gates, const float* __restrict cell, const float* __restrict before,
                   const float* __restrict dhidden_output, const float* __restrict dhidden_next, float* __restrict dcell,
                   float* __restrict dz) {
  for (int i = 0; i < size; ++i) {
    const float in = gates[i], forget = gates[size + i], candidate = gates[2 * size + i], out = gates[3 * size + i];
    const float tanh_cell = fast_tanh(cell[i]), dhidden = dhidden_output[i] + dhidden_next[i];
    const float dcell_total = dcell[i] + dhidden * out * (1 - tanh_cell * tanh_cell);
    dz[i] = dcell_total * candidate * in * (1 - in);
    dz[size + i] = dcell_total * before[i] * forget * (1 - forget);
    dz[2 * size + i] = dcell_total * in * (1 - candidate * candidate);
    dz[3 * size + i] = dhidden * tanh_cell * out * (1 - out);
    dcell[i] = dcell_total * forget;
  }
}

// A direction of a layer and some rows of its batch.
struct Task {
  const LSTMShape& shape;
  int problem, direction, first, rows;

  int matrix() const { return problem * shape.directions + direction; }
  // The offset of a row in the arrays of first and last states.
  size_t state(int row) const { return (size_t(matrix()) * shape.batch + first + row) * shape.size; }
  // The offset of a row in the arrays of frames, at a step of the recursion.
  size_t frame(int row, int step) const {
    const int sequence = problem * shape.batch + first + row, length = shape.lengths[sequence];
    const int frame = direction == 1 && step < length ? length - 1 - step : step;
    return ((size_t(sequence) * shape.frames + frame) * shape.directions + direction) * shape.size;
  }
};

// Shares the directions among threads, and the rows too if each thread gets about four.
void run_tasks(const LSTMShape& shape, const Helpers* helpers, const std::function<void(const Task&)>& run) {
  const int matrices = shape.problems * shape.directions, threads = helpers ? helpers->number : 1;
  const int parts = std::clamp(threads / matrices, 1, shape.batch / 4 + 1), rows = (shape.batch + parts - 1) / parts;
  run_each(matrices * parts, helpers, [&](int i) {
    const int matrix = i / parts, first = i % parts * rows, task_rows = std::min(rows, shape.batch - first);
    if (task_rows > 0) run({shape, matrix / shape.directions, matrix % shape.directions, first, task_rows});
  });
}

}  // namespace

// An LSTM layer over frames: z = projected + scale (codes(hidden) W), gates in the order input, forget, candidate, output.
// Hidden states become codes by clip(round(hidden / scale), low, high), or, with a weight of 32 bits, stay numbers.
// `hidden` and `cell` [rows, size] are those before the first frame, and then those after the last one; outputs
// [frames, rows, size].
extern "C" void lstm(const uint8_t* weight, int bits, const float* scales, float inverse, float low, float high,
                     const float* projected, int frames, int rows, int size, float* hidden, float* cell, float* outputs) {
  std::vector<float> codes(size_t(rows) * size), sums(size_t(rows) * 4 * size), gates(4 * size), next(size);
  for (int frame = 0; frame < frames; ++frame) {
    if (bits == 32) {
      multiply_unpacked(reinterpret_cast<const float*>(weight), hidden, rows, size, 4 * size, sums.data());
    } else {
      for (int i = 0; i < rows * size; ++i) codes[i] = std::min(std::max(std::nearbyint(hidden[i] * inverse), low), high);
      const Weight packed{weight, nullptr, nullptr, nullptr, bits, size, 4 * size, size};
      const Inputs x{codes.data(), nullptr, rows, Inputs::kCodes, 1};
      project(&packed, &x, sums.data(), nullptr);
    }
    for (int row = 0; row < rows; ++row, projected += 4 * size, outputs += size) {
      const size_t own = size_t(row) * size;
      advance(size, projected, sums.data() + 4 * own, scales, cell + own, gates.data(), next.data(), outputs);
      std::copy_n(next.data(), size, cell + own);
      std::copy_n(outputs, size, hidden + own);
    }
  }
}

extern "C" void lstm_forward(const LSTMShape& shape, const float* projected, const float* recurrent, const float* scales,
                             const float* site, const float* hidden, const float* cell, float* hiddens, float* entered,
                             float* cells, float* gates, float* last_hidden, float* last_cell, const Helpers* helpers) {
  const int size = shape.size;
  run_tasks(shape, helpers, [&](const Task& task) {
    const Panels weights(recurrent + size_t(task.matrix()) * size * 4 * size, size, 4 * size);
    const float* scale = site ? scales + size_t(task.matrix()) * 4 * size : nullptr;
    const size_t number = size_t(task.rows) * size;
    std::vector<float> codes(site ? number : 0), sums(4 * number);
    float *h = last_hidden + task.state(0), *c = last_cell + task.state(0);
    std::copy_n(hidden + task.state(0), number, h);
    std::copy_n(cell + task.state(0), number, c);
    for (int step = 0; step < shape.frames; ++step) {
      if (site) {
        const float *ends = site + 3 * task.matrix(), inverse = ends[0], low = ends[1], high = ends[2];
        for (size_t i = 0; i < number; ++i) codes[i] = std::min(std::max(std::nearbyint(h[i] * inverse), low), high);
      }
      weights.multiply(site ? codes.data() : h, task.rows, sums.data());
      for (int row = 0; row < task.rows; ++row) {
        const size_t at = task.frame(row, step), own = size_t(row) * size;
        std::copy_n(h + own, size, entered + at);
        advance(size, projected + 4 * at, sums.data() + 4 * own, scale, c + own, gates + 4 * at, cells + at, hiddens + at);
        std::copy_n(hiddens + at, size, h + own);
        std::copy_n(cells + at, size, c + own);
      }
    }
  });
}

extern "C" void lstm_backward(const LSTMShape& shape, const float* recurrent, const float* cell, const float* cells,
                              const float* gates, const float* slope, const float* gradients, const float* last_hidden,
                              const float* last_cell, float* dz, float* seen, float* dhidden, float* dcell,
                              const Helpers* helpers) {
  const int size = shape.size;
  run_tasks(shape, helpers, [&](const Task& task) {
    const Panels weights(recurrent + size_t(task.matrix()) * size * 4 * size, 4 * size, size, true);
    const size_t number = size_t(task.rows) * size;
    std::vector<float> z(4 * number);
    float *dh = dhidden + task.state(0), *dc = dcell + task.state(0);
    std::copy_n(last_hidden + task.state(0), number, dh);
    std::copy_n(last_cell + task.state(0), number, dc);
    for (int step = shape.frames - 1; step >= 0; --step) {
      for (int row = 0; row < task.rows; ++row) {
        const size_t at = task.frame(row, step), own = size_t(row) * size;
        const float* before = step ? cells + task.frame(row, step - 1) : cell + task.state(row);
        differentiate(size, gates + 4 * at, cells + at, before, gradients + at, dh + own, dc + own, z.data() + 4 * own);
        std::copy_n(z.data() + 4 * own, 4 * size, dz + 4 * at);
      }
      weights.multiply(z.data(), task.rows, dh);
      for (int row = 0; row < task.rows; ++row) {
        const size_t at = task.frame(row, step);
        float* to = dh + size_t(row) * size;
        std::copy_n(to, size, seen + at);
        for (int i = 0; slope && i < size; ++i) to[i] *= slope[at + i];
      }
    }
  });
}
