// Depthwise convolutions in float32, with the channels along the vectors.
//
// A tile is a few pixels of the result.  A table holds the address of each pixel that its taps read, or that of zeros for the
// padding, so one loop serves all strides, dilations and edges, and no padded copy of the image is made.
//
// M. Dukhan, "The Indirect Convolution Algorithm", 2019, arXiv:1907.02129.

#include "depthwise.h"

#include "vectors.h"

namespace {

// Eight sums keep two units busy whose multiply-add takes four cycles.
constexpr int kTilePixels = 4, kTileVectors = 2;
// Multiplications of a task, which take about as long as waking a thread of a pool.
constexpr int64_t kTaskProducts = 1 << 19;
constexpr int kZero = -1;  // in place of a pixel: padding, or a position between pixels

struct Tile {
  std::vector<const float*> inputs;  // [taps, kTilePixels]
  float* outputs[kTilePixels];
};

// Writes `kVectors` vectors of channels, from the channel `first` on, for the pixels of a tile.
template <typename Vector, int kVectors>
inline void convolve_channels(const Tile& tile, const float* kernel, int channels, int first) {
  constexpr int kWidth = sizeof(Vector) / sizeof(float);
  Vector sums[kTilePixels][kVectors] = {};
  const float* const* inputs = tile.inputs.data();
  for (const auto* end = inputs + tile.inputs.size(); inputs < end; inputs += kTilePixels, kernel += channels)
    for (int i = 0; i < kVectors; ++i) {
      const Vector weights = load<Vector>(kernel + first + i * kWidth);
      for (int pixel = 0; pixel < kTilePixels; ++pixel) sums[pixel][i] += load<Vector>(inputs[pixel] + first + i * kWidth) * weights;
    }
#pragma GCC unroll 4
  for (int pixel = 0; pixel < kTilePixels; ++pixel)
#pragma GCC unroll 2
    for (int i = 0; i < kVectors; ++i) {
      const Vector sum = sums[pixel][i];
      std::memcpy(tile.outputs[pixel] + first + i * kWidth, &sum, sizeof sum);
    }
}

// Writes all channels of a tile, which must fill `kVectors` vectors.  The last vectors may overlap those before them.
template <typename Vector, int kVectors>
void convolve_tile(const Tile& tile, const float* kernel, int channels) {
  constexpr int kWidth = kVectors * sizeof(Vector) / sizeof(float);
  for (int first = 0; first < channels; first += kWidth)
    convolve_channels<Vector, kVectors>(tile, kernel, channels, std::min(first, channels - kWidth));
}

// For each result and tap along an axis, the pixel that it reads, or `kZero`.
std::vector<int> find_sources(const DepthwiseAxis& axis) {
  std::vector<int> sources;  // [results, taps]
  for (int64_t result = 0; result < axis.results; ++result)
    for (int64_t tap = 0; tap < axis.taps; ++tap) {
      const int64_t position = result * axis.stride + tap * axis.dilation - axis.padding;
      const bool has_pixel = position >= 0 && position % axis.spacing == 0 && position / axis.spacing < axis.size;
      sources.push_back(has_pixel ? int(position / axis.spacing) : kZero);
    }
  return sources;
}

// The images as patches see them, spread and padded.
struct Grid {
  std::vector<int> rows, columns;  // see `find_sources`
  std::vector<float> zeros;        // [channels]
};

// Writes one row of the result; rows are numbered through all images.
void convolve_row(const Depthwise& problem, const Grid& grid, int64_t row, Tile& tile) {
  const DepthwiseAxis height = problem.axes[0], width = problem.axes[1];
  const int64_t channels = problem.channels;
  const float* const image = problem.images + row / height.results * height.size * width.size * channels;
  const int* const rows = grid.rows.data() + row % height.results * height.taps;
  const auto convolve = channels >= kTileVectors * kLanes ? convolve_tile<Floats, kTileVectors>
                        : channels >= kLanes              ? convolve_tile<Floats, 1>
                                                          : convolve_tile<float, 1>;
  for (int first = 0; first < width.results; first += kTilePixels) {
    for (int pixel = 0; pixel < kTilePixels; ++pixel) {
      const int64_t column = std::min(first + pixel, width.results - 1);  // the last tile repeats the last pixel
      const int* const columns = grid.columns.data() + column * width.taps;
      tile.outputs[pixel] = problem.results + (row * width.results + column) * channels;
      size_t entry = pixel;
      for (int down = 0; down < height.taps; ++down)
        for (int across = 0; across < width.taps; ++across, entry += kTilePixels) {
          const int64_t y = rows[down], x = columns[across];
          tile.inputs[entry] = y == kZero || x == kZero ? grid.zeros.data() : image + (y * width.size + x) * channels;
        }
    }
    convolve(tile, problem.kernel, problem.channels);
  }
}

}  // namespace

extern "C" void convolve_depthwise(const Depthwise* problem, const Helpers* helpers) {
  const DepthwiseAxis height = problem->axes[0], width = problem->axes[1];
  const Grid grid{find_sources(height), find_sources(width), std::vector<float>(problem->channels)};
  const int64_t rows = int64_t(problem->batch) * height.results, taps = int64_t(height.taps) * width.taps;
  const int64_t task_rows = std::max<int64_t>(1, kTaskProducts / taps / width.results / problem->channels);
  run_each((rows + task_rows - 1) / task_rows, helpers, [&](int task) {
    Tile tile{std::vector<const float*>(taps * kTilePixels), {}};
    for (int64_t row = task * task_rows; row < std::min(rows, (task + 1) * task_rows); ++row) convolve_row(*problem, grid, row, tile);
  });
}
