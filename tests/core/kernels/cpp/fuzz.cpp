// Calls the kernels with random shapes, on arrays of exactly their size, for a sanitizer to watch: fuzz SEED NUMBER

#include <cmath>
#include <cstdlib>
#include <random>
#include <vector>

#include "attention.h"
#include "calls.h"
#include "convolution.h"
#include "depthwise.h"

extern "C" void project_alone(const Weight*, const Inputs*, float*, int cores);
extern "C" void lstm(const uint8_t*, int, const float*, float, float, float, const float*, int, int, int, float*, float*, float*);

static std::mt19937 generator;
static int between(int low, int high) { return low + generator() % (high - low + 1); }

template <typename Number = float>
static std::vector<Number> draw(size_t size, int low = -8, int high = 7) {
  std::vector<Number> numbers(size);
  for (Number& number : numbers) number = between(low, high);
  return numbers;
}

static std::vector<uint8_t> draw_lines(int bits, int inputs, int outputs) {
  const int width = bits == 4 ? 32 : 16;
  return draw<uint8_t>(size_t((outputs + width - 1) / width) * ((inputs + 3) / 4) * 64, 0, 255);
}

template <typename Number>
static const Number* perhaps(const std::vector<Number>& numbers) {
  return between(0, 1) ? numbers.data() : nullptr;
}

// A random epilogue with its arrays.
struct DrawnEpilogue {
  const std::vector<float> bias, residual;
  const Epilogue epilogue;

  DrawnEpilogue(const std::vector<float>& y, int outputs)
      : bias(draw(outputs)), residual(draw(y.size())),
        epilogue{y.data(), perhaps(bias), perhaps(residual), outputs, 0.5f, Epilogue::Activation(between(0, 3))} {}

  const Epilogue* or_none() const { return between(0, 1) ? &epilogue : nullptr; }
};

static void standardize() {
  const int rows = between(0, 300), width = between(1, 200);
  auto x = draw(rows * width), y = x, scale = draw(width), bias = draw(width);
  const LayerNorm layer{scale.data(), bias.data(), width, 1e-5f};
  normalize(&layer, x.data(), rows, y.data(), nullptr);
}

static void multiply() {
  const bool has_steps = !between(0, 2), has_groups = !has_steps && between(0, 1);
  const int bits = has_steps ? 4 : 4 * between(1, 2), outputs = between(1, 100);
  const int group = has_groups ? 4 * between(1, 20) : has_steps ? kStepped * between(1, 8) : between(1, 300);
  const int inputs = has_groups ? group * between(1, 5) : group, rows = between(0, between(0, 30) ? 40 : 700);
  const auto kind = Inputs::Kind(between(0, 2));
  const auto lines = draw_lines(bits, inputs, outputs);
  const auto steps = draw<int8_t>(size_t((outputs + 31) / 32) * inputs, -15, 15);
  const auto scales = draw(size_t(inputs / group) * outputs), bias = draw(outputs), smoothing = draw(inputs);
  const int lowest = between(-255, 0);
  auto x = draw(size_t(rows) * inputs, lowest, lowest + (between(0, 1) ? 255 : 15)), y = draw(size_t(rows) * outputs);
  if (rows && !between(0, 9)) x[between(0, x.size() - 1)] = between(0, 1) ? NAN : INFINITY;  // of a damaged model
  std::fill(x.end() - size_t(between(0, rows) * between(0, 1)) * inputs, x.end(), 0);  // padding
  int rotation = 32 << between(0, 2);
  if (kind != Inputs::kRounded || inputs % rotation) rotation = 1;
  const DrawnEpilogue after(y, outputs);
  const Weight weight{lines.data(), has_steps ? steps.data() : nullptr, has_groups ? scales.data() : perhaps(scales),
                      perhaps(bias), bits, inputs, outputs, group, after.or_none()};
  const int stepped_bits = inputs % kStepped || between(0, 1) ? 0 : between(2, 4);
  const Inputs from{x.data(), kind == Inputs::kRounded ? perhaps(smoothing) : nullptr, rows, kind, rotation, stepped_bits};
  project_alone(&weight, &from, y.data(), between(1, 2));
}

static void filter() {
  Depthwise problem{};
  problem.batch = between(1, 2), problem.channels = between(1, 40);
  size_t images = problem.batch * problem.channels, results = images, taps = problem.channels;
  for (DepthwiseAxis& axis : problem.axes) {
    axis = {between(1, 9), between(1, 9), between(1, 5), between(1, 3), between(-2, 4), between(1, 3), between(1, 3)};
    images *= axis.size, results *= axis.results, taps *= axis.taps;
  }
  auto x = draw(images), kernel = draw(taps), y = draw(results);
  problem.images = x.data(), problem.kernel = kernel.data(), problem.results = y.data();
  convolve_depthwise(&problem, nullptr);
}

static void slide() {
  Images x{};
  x.by_pixel = between(0, 1), x.batch = between(0, 3), x.tap_count = between(1, 6);
  x.channels = x.by_pixel ? kStepped * between(1, 2) : between(1, 20);
  for (Axis& axis : x.axes) axis = {between(1, 9), between(1, between(0, 9) ? 4 : 15), between(1, 3), between(-3, 3), between(1, 2)};
  const int inputs = (x.tap_count * x.channels + kStepped - 1) / kStepped * kStepped, outputs = between(1, 70);
  const int bits = 4 * between(1, 2), rotated = x.by_pixel ? x.channels : inputs;
  x.rotation = !between(0, 3) ? 1 : rotated % 64 ? 32 : 64;
  x.stepped_bits = between(0, 1) ? 0 : between(2, 4), x.has_codes = !between(0, 3);
  const auto taps = draw<int32_t>(2 * x.tap_count, 0, between(1, 4));
  const auto lines = draw_lines(bits, inputs, outputs);
  const auto steps = draw<int8_t>(size_t((outputs + 31) / 32) * inputs, -15, 15);
  const auto scales = draw(outputs), smoothing = draw(rotated);
  auto numbers = draw(size_t(x.batch) * x.axes[0].size * x.axes[1].size * x.channels);
  auto y = draw(size_t(x.batch) * x.axes[0].results * x.axes[1].results * outputs);
  if (x.batch && !between(0, 9)) numbers[between(0, numbers.size() - 1)] = between(0, 1) ? NAN : INFINITY;
  x.numbers = numbers.data(), x.smoothing = smoothing.data(), x.taps = taps.data();
  const DrawnEpilogue after(y, outputs);
  const Weight weight{lines.data(), bits == 4 ? steps.data() : nullptr, scales.data(), nullptr, bits, inputs, outputs, inputs, after.or_none()};
  const Helpers idle{[](void*, std::function<void()>) {}, nullptr, between(1, 4)};  // the caller does all their tasks
  convolve(&weight, &x, y.data(), &idle);
}

static void recur() {
  const int bits = between(0, 2) ? 4 * between(1, 2) : 32, size = between(1, 40), frames = between(0, 4), rows = between(0, 5);
  const auto lines = draw_lines(bits, size, 4 * size);
  const auto numbers = draw(4 * size * size), scales = draw(4 * size), projected = draw(frames * rows * 4 * size);
  auto hidden = draw(rows * size), cell = draw(rows * size), outputs = draw(frames * rows * size);
  lstm(bits == 32 ? reinterpret_cast<const uint8_t*>(numbers.data()) : lines.data(), bits, scales.data(), 7, -7, 7,
       projected.data(), frames, rows, size, hidden.data(), cell.data(), outputs.data());
}

static void train() {
  LSTMShape shape{between(1, 2), between(1, 11), between(0, 4), between(1, 2), between(1, 40), nullptr};
  const auto lengths = draw<int32_t>(shape.problems * shape.batch, 0, shape.frames);
  shape.lengths = lengths.data();
  const size_t weights = shape.problems * shape.directions, state = weights * shape.batch * shape.size, all = state * shape.frames;
  const auto recurrent = draw(weights * 4 * shape.size * shape.size), scales = draw(weights * 4 * shape.size);
  const auto site = draw(3 * weights), projected = draw(4 * all), hidden = draw(state), cell = draw(state), slope = draw(all);
  auto hiddens = draw(all), entered = draw(all), cells = draw(all), gates = draw(4 * all), dz = draw(4 * all);
  auto last_hidden = draw(state), last_cell = draw(state);
  const float* rounds = perhaps(site);
  lstm_forward(shape, projected.data(), recurrent.data(), rounds ? scales.data() : nullptr, rounds, hidden.data(), cell.data(),
               hiddens.data(), entered.data(), cells.data(), gates.data(), last_hidden.data(), last_cell.data(), nullptr);
  lstm_backward(shape, recurrent.data(), cell.data(), cells.data(), gates.data(), perhaps(slope), hiddens.data(), hidden.data(),
                cell.data(), dz.data(), entered.data(), last_hidden.data(), last_cell.data(), nullptr);
}

// The matrices of some heads in `numbers`; heads, rows and, if `may_be_flat`, columns may be broadcast.
template <typename Number>
static Matrices<const Number> draw_matrices(std::vector<Number>& numbers, int heads, int rows, int columns, bool may_be_flat) {
  const bool has_heads = between(0, 1), has_rows = between(0, 3), has_columns = columns > 1 && (!may_be_flat || between(0, 1));
  const size_t width = has_columns ? columns : 1, area = width * (has_rows ? rows : 1);
  numbers = draw<Number>(area * (has_heads ? heads : 1), 0, between(0, 9) > 0);
  return {numbers.data(), {has_heads ? area : 0}, has_rows ? width : 0, has_columns};
}

static void mix_generally() {
  GeneralAttention g{};
  const int heads = between(1, 3);
  g.head_axes = 1, g.head_shape[0] = heads, g.queries = between(1, 20), g.keys = between(1, 80);
  g.size = between(kMinHeadSize, 70), g.value_size = between(kMinHeadSize, 70), g.is_shifted = between(0, 1);
  std::vector<float> query, key, value, scale, bias, fill, output(size_t(heads) * g.queries * g.value_size);
  std::vector<uint8_t> visible;
  g.query = draw_matrices(query, heads, g.queries, g.size, false), g.key = draw_matrices(key, heads, g.keys, g.size, false);
  g.value = draw_matrices(value, heads, g.keys, g.value_size, false), g.visible = draw_matrices(visible, heads, g.queries, g.keys, true);
  g.scale = draw_matrices(scale, heads, g.queries, 1, true), g.bias = draw_matrices(bias, heads, g.queries, g.keys, true);
  g.fill = draw_matrices(fill, heads, g.queries, g.keys, true);
  for (float& score : fill) score *= -1e9f;
  std::vector<float> distance_query, distance_key;
  if (between(0, 1)) {
    g.distance_query = draw_matrices(distance_query, heads, g.queries, g.size, false);
    g.distance_key = draw_matrices(distance_key, heads, g.queries + g.keys - 1, g.size, false);
  }
  g.output = {output.data(), {size_t(g.queries) * g.value_size}, size_t(g.value_size), 1};
  Attention a{};
  a.general = &g;
  attend(&a, nullptr);
}

static void mix() {
  Attention a{};
  a.batch = between(1, 2), a.queries = between(1, between(0, 1) ? 8 : 70), a.keys = between(0, 140), a.heads = between(1, 2);
  a.size = 64 << between(0, 1), a.masks = between(0, 1) ? a.queries : 1, a.heads_first = between(0, 1), a.is_half = between(0, 1);
  const size_t row = size_t(a.batch) * a.heads * a.size;
  const auto query = draw(row * a.queries), keys = draw(row * a.keys);
  const auto halves = draw<uint16_t>(row * a.keys, 0, 65535);
  const auto visible = draw<uint8_t>(size_t(a.batch) * a.masks * a.keys, 0, between(0, 9) > 0);
  auto output = query;
  a.query = query.data(), a.visible = visible.data(), a.output = output.data();
  a.key = a.value = a.is_half ? static_cast<const void*>(halves.data()) : keys.data();
  attend(&a, nullptr);
  mix_generally();
}

int main(int, char** words) {
  generator.seed(std::atoi(words[1]));
  // A thread keeps its buffers, so only in a new one are they no larger than a call asks for.
  for (int left = std::atoi(words[2]); left > 0; --left)
    for (const auto call : {multiply, standardize, slide, filter, recur, train, mix}) std::thread(call).join();
}
