// Convolutions of images with packed weights of 4 or 8 bits, whose layout products.cpp describes.
//
// By pixel: the channels of each pixel are smoothed, rotated and rounded once, with a scale of their own.  Products read their
// patches in place from that image of bytes.  The sum over 32 channels is an integer, and joins the sum of its output as a
// float, times the scale of its pixel.
//
// By patch, for channels that fill no whole groups: a few patches at a time are gathered in the cache, and each is rounded as
// if it were one pixel.
//
// Codes of 8 bits must lie from -64 to 63.  Two products of such codes fit the 16 bits in which AVX2 adds them, so a byte is
// multiplied whole, not as two halves.  With VNNI, so is a code of 4 bits times its step.

#include "convolution.h"

#include <numeric>

#include "matrix_registers.h"
#include "rows.h"
#include "strips.h"
#include "vectors.h"

namespace {

constexpr int kByteZero = kHasVnni ? kUnsignedZero : 64;  // the zero point with which whole bytes are multiplied

constexpr int kChunkPatches = 192;          // patches that share the unpacking of a strip, which then takes about 1%
constexpr int kGatheredPatches = 8;         // are copied before the first is read, since a read right after small copies stalls
constexpr int kRoundedTogether = 8;         // pixels or patches
constexpr size_t kCachedBytes = 256 << 10;  // of small images that are rounded together; half of a core's second cache
constexpr int kTaskPixels = 256;            // pixels that a thread rounds at a time
constexpr int kThreadTasks = 8;             // tasks for each thread, which even out their speeds
constexpr double kWakeProducts = 3e6;       // multiplications that take as long as waking a thread of a pool

// Of the strips that are unpacked together.  They fit a second cache beside the images; the best of 20, 64 and 160 kB for ResNet-50.
constexpr size_t kUnpackedBytes = 160 << 10;

constexpr int kZero = -1, kUnread = -2;  // positions without a pixel: padding, and those that a stride skips

// Whether codes are multiplied as they are, and their sums by their steps; else as whole bytes.
template <int kBits>
constexpr bool kKeepsSteps = kBits == 4 && !kHasVnni;

// For each position along an axis, the index of the pixel that lies there, `kZero` or `kUnread`.
std::vector<int> find_sources(const Images& x, int index) {
  const Axis& axis = x.axes[index];
  std::vector<int> sources(x.extent(index), kUnread);
  for (int tap = 0; tap < x.tap_count; ++tap)
    for (int result = 0; result < axis.results; ++result) sources[result * axis.stride + x.taps[2 * tap + index]] = kZero;
  for (int64_t pixel = 0; pixel < axis.size; ++pixel) {
    const int64_t position = axis.padding + pixel * axis.spacing;
    if (0 <= position && position < int64_t(sources.size()) && sources[position] != kUnread) sources[position] = int(pixel);
  }
  return sources;
}

// The images as patches see them, spread and padded.
struct Grid {
  const Images& x;
  const std::vector<int> rows, columns;  // see `find_sources`
  const int64_t patches;                 // of one image

  explicit Grid(const Images& x)
      : x(x), rows(find_sources(x, 0)), columns(find_sources(x, 1)), patches(int64_t(x.axes[0].results) * x.axes[1].results) {}

  // The channels at a position; null where they are zeros.
  const float* pixel(int64_t image, int row, int column) const {
    if (rows[row] < 0 || columns[column] < 0) return nullptr;
    return x.numbers + ((image * x.axes[0].size + rows[row]) * x.axes[1].size + columns[column]) * x.channels;
  }

  // Calls `visit(image, row, column)` with the first position of each of `count` patches, numbered through all images.
  template <typename Visit>
  void visit_patches(int64_t first, int count, Visit visit) const {
    int64_t image = first / patches;
    int row = first % patches / x.axes[1].results, column = first % x.axes[1].results;
    for (; count > 0; --count) {
      visit(image, row * x.axes[0].stride, column * x.axes[1].stride);
      if (++column == x.axes[1].results) column = 0, ++row;
      if (row == x.axes[0].results) row = 0, ++image;
    }
  }
};

// The sum of 32 bytes.  Without their sign, x86 adds them by one instruction.
inline int sum_bytes(const int8_t* bytes) {
#if defined(__AVX2__) && (defined(AVX512) || defined(AVX2))
  const __m256i quarters = _mm256_sad_epu8(load<__m256i>(bytes) ^ _mm256_set1_epi8(-128), _mm256_setzero_si256());
  const __m128i halves = _mm256_castsi256_si128(quarters) + _mm256_extracti128_si256(quarters, 1);
  return int(halves[0] + halves[1]) - 128 * kStepped;
#else
  return std::accumulate(bytes, bytes + kStepped, 0);
#endif
}

// 32 rounded inputs, with all that a product needs of them at one address.
struct Group {
  int8_t bytes[kStepped];
  int32_t correction;  // takes the codes' zero point off the group's sum
  float scale;         // of the whole pixel or patch; NaN if that is not finite
};

// As `rotate_and_measure`, without a transform.
float smooth_and_measure(const float* x, const float* factors, Floats* y, int length) {
  for (int i = 0; i < length / kLanes; ++i) y[i] = load<Floats>(x + i * kLanes) * load<Floats>(factors + i * kLanes);
  return largest_of(reinterpret_cast<const float*>(y), length);
}

// Smooths and rotates pixels or patches, and rounds them as `Rows` does.  The work on one is a chain of steps that wait for each
// other, so several are taken together.
template <int kBits>
class Rounder {
 public:
  Rounder(const Images& x, int length)
      : smoothing_(x.smoothing), length_(length), rotated_(scratch<float, 0>(size_t(kRoundedTogether) * length / kLanes)),
        rotate_(x.rotation == 1    ? smooth_and_measure
                : x.rotation == 32 ? rotate_and_measure<32>
                : x.rotation == 64 ? rotate_and_measure<64>
                                   : rotate_and_measure<128>),
        stepped_bits_(x.stepped_bits), has_codes_(x.has_codes), to_scale_(float(1.0 / largest_input(x.stepped_bits))) {}

  // Reads `numbers` at once, and writes `groups` by the next `finish`.
  void add(const float* numbers, Group* groups) {
    const float clip = rotate_(numbers, smoothing_, reinterpret_cast<Floats*>(rotated_ + size_t(count_) * length_), length_);
    scales_[count_] = has_codes_ && clip <= 128 ? 1 : std::max(clip * to_scale_, 0x1p-60f);  // which keeps a NaN
    targets_[count_] = groups;
    if (++count_ == kRoundedTogether) finish();
  }

  void finish() {
    for (int i = 0; i < count_; ++i) round(rotated_ + size_t(i) * length_, scales_[i], targets_[i]);
    count_ = 0;
  }

 private:
  void round(const float* numbers, float scale, Group* groups) const {
    Group* const end = groups + length_ / kStepped;
    if (!std::isfinite(scale)) return std::fill(groups, end, Group{{}, 0, std::numeric_limits<float>::quiet_NaN()});
    const float inverse = 1 / scale;
    for (Group* group = groups; group < end; ++group, numbers += kStepped) {
      if (stepped_bits_) {
        round_in_steps(numbers, inverse, stepped_bits_, group->bytes);
      } else {
        for (int i = round_vectors(numbers, inverse, group->bytes, kStepped); i < kStepped; ++i)
          group->bytes[i] = int8_t(std::nearbyint(numbers[i] * inverse));
      }
      const int sum = sum_bytes(group->bytes);
      group->correction = kKeepsSteps<kBits> ? as_sum(-8 * sum) : -kByteZero * sum;
      group->scale = scale;
    }
  }

  const float* const smoothing_;
  const int length_;
  float* const rotated_;  // [kRoundedTogether, length]
  float (*const rotate_)(const float*, const float*, Floats*, int);
  const int stepped_bits_;
  const bool has_codes_;
  const float to_scale_;  // from the largest magnitude
  float scales_[kRoundedTogether];
  Group* targets_[kRoundedTogether];
  int count_ = 0;
};

// What two vectors of outputs, 16 apart, need for one group of inputs.
struct Panel {
  Ints codes[kGroupLines][2];  // a byte each, without a sign
  Ints steps[2];               // if `kKeepsSteps`
};

// Adds to each lane of 32 bits the dot product of four codes below 2 x `kByteZero` and four inputs.
inline Ints add_bytes(Ints sums, Ints codes, Ints x) {
  return kNarrow ? keep_order(sums + total(add(Ints{}, codes, x))) : add(sums, codes, x);
}

// The innermost loop: adds the products of `kPatches` patches with `count` panels to `sums` [patches, 2, parts].  The groups of a
// patch lie `offsets` bytes after its corner.
template <int kBits, int kPatches>
__attribute__((noinline)) void add_tile(const Panel* panel, const size_t* offsets, int count, const char* const* corners,
                                        Floats* sums) {
  const char* starts[kPatches];
  for (int patch = 0; patch < kPatches; ++patch) starts[patch] = corners[patch];
  for (const Panel* end = panel + count; panel < end; ++panel) {
    const size_t offset = *offsets++;
    const auto group = [&](int patch) { return reinterpret_cast<const Group*>(starts[patch] + offset); };
    Ints whole[kPatches][2];
    for (int patch = 0; patch < kPatches; ++patch) whole[patch][0] = whole[patch][1] = broadcast(group(patch)->correction);
#pragma GCC unroll 8
    for (int line = 0; line < kGroupLines; ++line) {
      const Ints codes[] = {panel->codes[line][0], panel->codes[line][1]};
      for (int patch = 0; patch < kPatches; ++patch) {
        const Ints four_inputs = broadcast(load<int32_t>(group(patch)->bytes + 4 * line));
        for (int half = 0; half < 2; ++half) {
          Ints& sum = whole[patch][half];
          sum = kKeepsSteps<kBits> ? add(sum, codes[half], four_inputs) : add_bytes(sum, codes[half], four_inputs);
        }
      }
    }
#pragma GCC unroll 8
    for (int patch = 0; patch < kPatches; ++patch) {
      const float scale = group(patch)->scale;
      for (int half = 0; half < 2; ++half) {
        const Ints sum = kKeepsSteps<kBits> ? add_times(Ints{}, whole[patch][half], panel->steps[half]) : whole[patch][half];
        sums[(2 * patch + half) * kParts] += __builtin_convertvector(sum, Floats) * scale;
      }
    }
  }
}

// The product of a chunk of rounded patches with a weight, by AMX.
//
// The sum of each group joins its output by itself, as in `add_tile`, so that the results have the same bits.  A register has the
// inputs of two groups, and the weight has zeros for one of them: each two groups of a strip lie as [first, zeros, second].
class MatrixPatches {
 public:
  // Copies the patches into rows, since those of a register must be evenly spaced.
  MatrixPatches(const Weight& weight, const std::vector<size_t>& offsets, const char* const* corners, int count)
      : weight_(weight), count_(count), groups_(offsets.size()), pairs_(divide_up(groups_, 2)), stride_(pairs_ * kMatrixInputs),
        rows_(scratch<int8_t, 0>(divide_up(count, kRegisterRows) * kRegisterRows * stride_ / kBytes)),
        scales_(scratch<float, 2>(divide_up(count * groups_, kLanes))), bytes_(scratch<Ints, 0>(pairs_ * 3 * kGroupVectors)) {
    for (int patch = 0; patch < count; ++patch)
      for (size_t index = 0; index < groups_; ++index) {
        const Group* const group = reinterpret_cast<const Group*>(corners[patch] + offsets[index]);
        std::memcpy(rows_ + patch * stride_ + index * kStepped, group->bytes, kStepped);
        scales_[patch * groups_ + index] = group->scale;
      }
    for (size_t pair = 0; pair < pairs_; ++pair) std::fill_n(bytes_ + (3 * pair + 1) * kGroupVectors, kGroupVectors, Ints{});
  }

  // Writes the outputs of one strip.
  void multiply_strip(int index, float* y) const {
    const Strip strip(weight_, index);
    strip.unpack([bytes = bytes_](size_t line, int, Ints first, Ints second) {
      const size_t zero_groups = (line / kGroupLines + 1) / 2;  // before this line
      Ints* const to = bytes + zero_groups * kGroupVectors + 2 * line;
      to[0] = restore_sign(first), to[1] = restore_sign(second);
    });
    Prefetcher next = strip.prefetch_next();
    Floats scales[kHalves];
    strip.read_scales(scales);
    for (int first = 0; first < count_; first += kMatrixRows) {
      const int patches = std::min(kMatrixRows, count_ - first);
      float* const outputs = y + size_t(first) * weight_.outputs + index * kStrip;
      strip.prefetch_outputs(outputs, patches);
      Floats sums[kMatrixRows * kHalves];
      for (size_t group = 0; group < groups_; group += kGroupsTogether) add_groups<kGroupsTogether>(group, first, patches, sums, next);
      strip.write_outputs(outputs, patches, [&](int patch, int i) { return sums[patch * kHalves + i] * scales[i]; });
    }
  }

 private:
  static constexpr int kGroupVectors = 2 * kGroupLines;
  static constexpr int kGroupsTogether = 4;  // share one wait for the registers; their sums take a third of the first cache

  // Adds the products of up to `kGroups` groups, from `start` on, to `sums` [patches, 2]; the first groups set them.
  template <int kGroups>
  void add_groups(size_t start, int first, int patches, Floats* sums, Prefetcher& next) const {
    if constexpr (kGroups > 1) {
      if (groups_ - start < kGroups) return add_groups<kGroups - 1>(start, first, patches, sums, next);
    }
    Ints whole[kGroups][kMatrixRows * 2];
    for (int i = 0; i < kGroups; ++i) {
      const size_t group = start + i, pair = group / 2;
      const int8_t* const x = rows_ + first * stride_ + pair * kMatrixInputs;
      registers_.multiply(bytes_ + (group + pair) * kGroupVectors, kRegisterRows, x, stride_, patches, whole[i], next);
    }
    const float* scales = scales_ + first * groups_ + start;
    for (int patch = 0; patch < patches; ++patch, scales += groups_)
      for (int half = 0; half < 2; ++half) {
        Floats sum = start ? sums[2 * patch + half] : Floats{};
        for (int i = 0; i < kGroups; ++i) sum += __builtin_convertvector(whole[i][2 * patch + half], Floats) * scales[i];
        sums[2 * patch + half] = sum;
      }
  }

  const MatrixRegisters registers_{};
  const Weight& weight_;
  const int count_;
  const size_t groups_, pairs_, stride_;
  int8_t* const rows_;   // [patches, stride]
  float* const scales_;  // [patches, groups]
  Ints* const bytes_;    // [pairs, 3, lines of a group, 2]
};

// The product of rounded patches with a weight, a few strips at a time.
template <int kBits>
class PatchProduct {
 public:
  // `offsets` are the bytes from the corner of a patch to each of its groups.
  PatchProduct(const Weight& weight, std::vector<size_t> offsets) : weight_(weight), offsets_(std::move(offsets)) {}

  // Cuts patches into chunks, and lets all strips pass each chunk.  `locate(first, count, corners)` gives the corners of a chunk.
  // Where chunks are few, their strips are shared out until each thread has `thread_tasks`.
  template <typename Locate>
  void run(int64_t patches, float* y, const Helpers* helpers, int thread_tasks, Locate locate) const {
    constexpr int kUnit = kHasMatrices ? kRegisterRows : kTilePatches;
    static_assert(kChunkPatches % kUnit == 0);
    const int chunk = divide_up(divide_up(patches, divide_up(patches, kChunkPatches)), kUnit) * kUnit;
    const int chunks = divide_up(patches, chunk), strips = divide_up(weight_.outputs, kStrip);
    const int task_strips = helpers ? divide_up(strips, divide_up(thread_tasks * helpers->number, chunks)) : strips;
    const int chunk_tasks = divide_up(strips, task_strips);
    run_each(chunks * chunk_tasks, helpers, [&](int task) {
      const int64_t first = int64_t(task / chunk_tasks) * chunk;
      const int count = std::min<int64_t>(chunk, patches - first), first_strip = task % chunk_tasks * task_strips;
      const char* corners[kChunkPatches];
      locate(first, count, corners);
      multiply_chunk({first_strip, std::min(strips, first_strip + task_strips)}, corners, count, y + first * weight_.outputs);
    });
  }

 private:
  // With two sums each, the patches of a tile fill the registers.  Without VNNI, bytes need some more to widen their products.
  static constexpr int kTilePatches = kRegisters > 16 ? 8 : kBits == 4 || kHasVnni ? 6 : 4;

  // Writes the outputs of some strips for `count` patches.
  void multiply_chunk(Range strips, const char* const* corners, int count, float* y) const {
    if constexpr (kHasMatrices) {
      if (count >= kRegisterRows && may_use_matrices()) {
        const MatrixPatches patches(weight_, offsets_, corners, count);
        for (int strip = strips.first; strip < strips.end; ++strip) patches.multiply_strip(strip, y);
        return;
      }
    }
    // A tile passes several strips, so that outputs and residuals are met in the order of memory.
    const int together = std::max<int>(1, kUnpackedBytes / (kParts * offsets_.size() * sizeof(Panel)));
    for (int first = strips.first; first < strips.end; first += together)
      multiply_strips({first, std::min(strips.end, first + together)}, corners, count, y);
  }

  // Writes the `panels` [parts, groups] of a strip as whole bytes.
  void unpack_bytes(const Strip& strip, Panel* panels) const {
    strip.unpack([panels, groups = offsets_.size()](size_t line, int part, Ints first, Ints second) {
      Ints* const codes = panels[part * groups + line / kGroupLines].codes[line % kGroupLines];
      codes[0] = lower_zero(first), codes[1] = lower_zero(second);
    });
  }

  // Writes the `panels` [parts, groups] of a strip as codes of 4 bits and their steps.
  void unpack_with_steps(int strip, Panel* panels) const {
    const size_t groups = offsets_.size();
    const uint8_t* lines = weight_.lines + strip * groups * kGroupLines * kLine;
    for (size_t group = 0; group < groups; ++group) {
      for (int line = 0; line < kGroupLines; ++line, lines += kLine) {
        __builtin_prefetch(lines + kPrefetchBytes);
        for (int part = 0; part < kParts; ++part) {
          const Ints both = load<Ints>(lines + part * kBytes);
          Ints* const codes = panels[part * groups + group].codes[line];
          codes[0] = low(both), codes[1] = high(both);
        }
      }
      const int8_t* packed_steps = weight_.steps + (strip * groups + group) * kStrip;
      int32_t steps[kStrip];
      for (int i = 0; i < kStrip; ++i) steps[i] = as_step(packed_steps[i]);
      for (int i = 0; i < 2 * kParts; ++i) panels[i % kParts * groups + group].steps[i / kParts] = load<Ints>(steps + i * kLanes);
    }
  }

  // Moves the zero point of each byte from 128 to `kByteZero`.
  static Ints lower_zero(Ints bytes) { return Ints(Words(bytes) - (128 - kByteZero) * 0x01010101u); }

  // Unpacks some strips, and writes their outputs for `count` patches, a tile at a time.
  void multiply_strips(Range strips, const char* const* corners, int count, float* y) const {
    const size_t strip_panels = kParts * offsets_.size();
    Panel* const panels = scratch<Panel, 0>((strips.end - strips.first) * strip_panels * sizeof(Panel) / kBytes);
    const auto panels_of = [&](int index) { return panels + (index - strips.first) * strip_panels; };
    for (int index = strips.first; index < strips.end; ++index) {
      if constexpr (kKeepsSteps<kBits>) unpack_with_steps(index, panels_of(index));
      else unpack_bytes(Strip(weight_, index), panels_of(index));
    }
    for (int first = 0; first < count; first += kTilePatches)
      for (int index = strips.first; index < strips.end; ++index) {
        const Strip strip(weight_, index);
        Floats scales[kHalves];
        strip.read_scales(scales);
        float* const rows = y + size_t(first) * weight_.outputs + index * kStrip;
        multiply_tile<kTilePatches>(strip, panels_of(index), scales, corners + first, count - first, rows);
      }
  }

  // Writes the outputs of one strip for up to `kPatches` of the `count` patches that are left.
  template <int kPatches>
  void multiply_tile(const Strip& strip, const Panel* panels, const Floats* scales, const char* const* corners, int count,
                     float* y) const {
    if constexpr (kPatches > 1) {
      if (count < kPatches) return multiply_tile<kPatches - 1>(strip, panels, scales, corners, count, y);
    }
    const size_t groups = offsets_.size();
    Floats sums[kPatches][kHalves];
#pragma GCC unroll 8  // a call of memset takes longer
    for (int patch = 0; patch < kPatches; ++patch)
      for (Floats& sum : sums[patch]) sum = Floats(keep_order(Ints{}));
    strip.prefetch_outputs(y, kPatches);
    for (int part = 0; part < kParts; ++part)
      add_tile<kBits, kPatches>(panels + part * groups, offsets_.data(), groups, corners, sums[0] + part);
    strip.write_outputs(y, kPatches, [&](int patch, int i) { return sums[patch][i] * scales[i]; });
  }

  const Weight& weight_;
  const std::vector<size_t> offsets_;
};

// Rounds all pixels that are read of some images, from the `first` on, to [images, rows, columns, groups] of the grid.
template <int kBits>
void round_images(const Grid& grid, int first, int images, Group* rounded, const Helpers* helpers) {
  const int channels = grid.x.channels, height = grid.rows.size(), width = grid.columns.size();
  const int64_t area = int64_t(height) * width, positions = images * area;
  run_each(divide_up(positions, kTaskPixels), helpers, [&](int task) {
    Rounder<kBits> rounder(grid.x, channels);
    const int64_t start = int64_t(task) * kTaskPixels, end = std::min(positions, start + kTaskPixels);
    int image = first + start / area, row = start % area / width, column = start % width;
    for (int64_t position = start; position < end; ++position) {
      Group* const groups = rounded + position * (channels / kStepped);
      if (const float* pixel = grid.pixel(image, row, column)) rounder.add(pixel, groups);
      else if (grid.rows[row] != kUnread && grid.columns[column] != kUnread) std::fill_n(groups, channels / kStepped, Group{});
      if (++column == width) column = 0, ++row;
      if (row == height) row = 0, ++image;
    }
    rounder.finish();
  });
}

// The convolution of images whose pixels are rounded one by one.
template <int kBits>
void convolve_by_pixel(const Weight& weight, const Grid& grid, float* y, const Helpers* helpers) {
  const Images& x = grid.x;
  const size_t width = grid.columns.size(), area = grid.rows.size() * width, groups = x.channels / kStepped;
  std::vector<size_t> offsets;
  for (const int32_t* tap = x.taps; tap < x.taps + 2 * x.tap_count; tap += 2)
    for (size_t group = 0; group < groups; ++group) offsets.push_back(((tap[0] * width + tap[1]) * groups + group) * sizeof(Group));
  const PatchProduct<kBits> product(weight, std::move(offsets));

  // As many images at a time as stay in the cache between their rounding and their products.
  const int turns = divide_up(x.batch, std::max<size_t>(1, kCachedBytes / (area * groups * sizeof(Group))));
  const int together = divide_up(x.batch, turns);
  const std::unique_ptr<Group[]> rounded(new Group[together * area * groups]);
  const auto locate = [&](int64_t first, int count, const char** corners) {
    grid.visit_patches(first, count, [&](int64_t image, int row, int column) {
      *corners++ = reinterpret_cast<const char*>(rounded.get() + (image * area + row * width + column) * groups);
    });
  };
  for (int first = 0; first < x.batch; first += together) {
    const int images = std::min(together, x.batch - first);
    round_images<kBits>(grid, first, images, rounded.get(), helpers);
    product.run(images * grid.patches, y + first * grid.patches * weight.outputs, helpers, kThreadTasks, locate);
  }
}

// The number of taps that follow each other along a row, from each tap on.  Within an image their pixels are copied at once.
std::vector<int> count_adjacent_taps(const Images& x) {
  std::vector<int> counts(x.tap_count, 1);
  for (int tap = x.tap_count - 2; tap >= 0 && x.axes[1].spacing == 1; --tap) {
    const int32_t* position = x.taps + 2 * tap;
    if (position[2] == position[0] && position[3] == position[1] + 1) counts[tap] += counts[tap + 1];
  }
  return counts;
}

// Copies the channels of all taps of the patch at a position.
void gather_patch(const Grid& grid, const std::vector<int>& adjacent, int64_t image, int top, int left, float* to) {
  const Images& x = grid.x;
  for (int tap = 0; tap < x.tap_count;) {
    const int row = top + x.taps[2 * tap], column = left + x.taps[2 * tap + 1];
    const float* pixel = grid.pixel(image, row, column);
    const int taps = pixel && grid.columns[column + adjacent[tap] - 1] >= 0 ? adjacent[tap] : 1;
    to = pixel ? std::copy_n(pixel, taps * x.channels, to) : std::fill_n(to, x.channels, 0.0f);
    tap += taps;
  }
}

// The convolution of images whose patches are rounded one by one.
template <int kBits>
void convolve_by_patch(const Weight& weight, const Grid& grid, float* y, const Helpers* helpers) {
  const size_t inputs = weight.inputs, groups = inputs / kStepped;
  std::vector<size_t> offsets;
  for (size_t group = 0; group < groups; ++group) offsets.push_back(group * sizeof(Group));
  const std::vector<int> adjacent = count_adjacent_taps(grid.x);

  const auto round_chunk = [&](int64_t first, int count, const char** corners) {
    Group* const rounded = scratch<Group, 0>(divide_up(count * groups * sizeof(Group), kBytes));
    float* const gathered = scratch<float, 1>(kGatheredPatches * inputs / kLanes);
    Rounder<kBits> rounder(grid.x, inputs);
    std::fill_n(gathered, kGatheredPatches * inputs, 0.0f);  // for the inputs beyond the last tap
    for (int done = 0; done < count; done += kGatheredPatches) {
      const int patches = std::min(kGatheredPatches, count - done);
      float* to = gathered;
      grid.visit_patches(first + done, patches, [&](int64_t image, int top, int left) {
        gather_patch(grid, adjacent, image, top, left, to);
        to += inputs;
      });
      for (int patch = 0; patch < patches; ++patch) {
        Group* const corner = rounded + (done + patch) * groups;
        rounder.add(gathered + patch * inputs, corner);
        corners[done + patch] = reinterpret_cast<const char*>(corner);
      }
    }
    rounder.finish();
  };
  // Each task rounds its chunk anew, so a thread gets just one.
  PatchProduct<kBits>(weight, std::move(offsets)).run(grid.x.batch * grid.patches, y, helpers, 1, round_chunk);
}

}  // namespace

extern "C" void convolve(const Weight* weight, const Images* x, float* y, const Helpers* helpers) {
  if (!x->batch) return;
  const Grid grid(*x);
  Helpers useful = helpers ? *helpers : Helpers{};
  const double products = double(x->batch) * grid.patches * weight->inputs * weight->outputs;
  useful.number = int(std::min<double>(useful.number, products / kWakeProducts));
  helpers = useful.number > 1 ? &useful : nullptr;
  if (x->by_pixel) (weight->bits == 4 ? convolve_by_pixel<4> : convolve_by_pixel<8>)(*weight, grid, y, helpers);
  else (weight->bits == 4 ? convolve_by_patch<4> : convolve_by_patch<8>)(*weight, grid, y, helpers);
}
