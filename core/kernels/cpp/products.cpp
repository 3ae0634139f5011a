// Products of rows of bytes with packed weights of 4 or 8 bits, in whole numbers.
//
// This file is compiled once for each set of vector instructions, which a macro names; `library.py` picks one of the
// results.
//
// Codes are stored without a sign, plus 8 or 128.  A weight [inputs, outputs] is cut into blocks of outputs, and
// for each four inputs a block has a line of 64 bytes: the four inputs of 16 outputs, one output after the other.  In 4
// bits the high halves of the bytes hold 16 more outputs; in 8 bits a byte is a low half plus 16 times a high one.  So
// both take the same path: halves of bytes times bytes with a sign.
//
// Lines are summed in runs, as long as 16 bits allow and within one group of inputs.  The sum of a run is then added to
// that of its output: as it is, times the step of its group, or as a float times the scale of its group.
//
// On x86, many rows are faster the other way round: halves with a sign times inputs without one.  Then no run has a zero point
// to take off, only each block.  With VNNI or AMX, many rows take the path of byte_products.h.

#include <string>
#include <system_error>
#include <thread>

#include "byte_products.h"
#include "calls.h"
#include "rows.h"
#include "strips.h"
#include "vectors.h"

#if defined(__x86_64__)
#include <cpuid.h>
#elif defined(__aarch64__) && defined(__linux__)
#include <asm/hwcap.h>
#include <sys/auxv.h>
#endif

namespace {

constexpr int kRun = 8;                           // lines of a step's group; 16 bits hold any sum over that many
constexpr int kRows = kRegisters == 16 ? 6 : 8;   // rows of a tile; with a sum for both halves they fill the registers
constexpr double kWakeProducts = 3e6;   // multiplications that take as long as waking a thread of a pool
constexpr double kStartProducts = 2e7;  // and as starting a new thread

// Rows of a tile of inputs without a sign, which spans a whole block and has 12 sums, or 16 where registers allow.
constexpr int kUnsignedRows = (kRegisters == 16 ? 12 : 16) / kHalves;
// Rows of such tiles that are finished at once.  Finishing begins with a wait for the tile before it, which a band pays once.
constexpr int kBandRows = 24;
static_assert(kBandRows % kUnsignedRows == 0 && kBandRows <= kMatrixRows, "a band is whole tiles, and fits an epilogue");
constexpr int kManyRows = 16;  // from which it pays to unpack each block to codes with a sign, or to whole bytes

// How the sum of a run joins the sum of its output: as it is, times its group's step, or times its group's scale.
enum class Fold { kWhole, kSteps, kScales };

// What the tiles of one block share.
struct Block {
  const uint8_t* lines;    // packed
  const Ints* unpacked;    // [parts, lines, 2] if enough rows pass to pay for unpacking once; else null
  const Ints* factors;     // [groups, 2, parts]: steps or scales
  int length;              // lines of the block
  int run;                 // lines of a run
  int runs;                // runs of a group
  Ints low_offset;         // a mask: all bits if the low halves have a zero point of 8 too, as in 4 bits; else none
};

// The innermost loop: multiplies `kTileRows` rows by `kTileParts` parts of a block, from the part `first` on, and adds the
// results to `sums` [rows, 2, parts].  `corrections` [rows, runs] take the codes' zero point of 8 off the sum of each run.
// With `kFixedRuns` every run has `kRun` lines, so its loop is unrolled.
template <Fold kFold, bool kFixedRuns, bool kUnpacked, int kTileRows, int kTileParts>
__attribute__((noinline)) void add_tile(const Block& block, int first, const int8_t* x, size_t stride,
                                        const int32_t* corrections, size_t runs, Ints* sums) {
  const uint8_t* lines = block.lines + first * kBytes;
  const Ints* unpacked = block.unpacked + size_t(first) * block.length * 2;
  const Ints* factors = block.factors + first;
  sums += first;
  const int run = block.run, runs_of_group = block.runs;
  const Ints low_offset = block.low_offset;
  // A dot product of bytes waits four cycles for its sum.  So in one long run of few rows, the lines take turns at several sums.
  constexpr bool kIsOneRun = kFold == Fold::kWhole && !kNarrow && !kFixedRuns;
  constexpr int kChains = kIsOneRun ? std::max(1, 4 / (kTileRows * kTileParts)) : 1;
  for (int left = block.length, within = 0; left > 0; left -= run, ++corrections) {
    Ints run_sums[kTileRows][kTileParts][2];
    for (int row = 0; row < kTileRows; ++row)
      for (auto& part : run_sums[row]) {
        part[1] = broadcast(corrections[row * runs]);
        part[0] = part[1] & low_offset;
      }
    const auto add_line = [&](auto& chain) __attribute__((always_inline)) {
      if (!kUnpacked) __builtin_prefetch(lines + kPrefetchBytes);
      for (int part = 0; part < kTileParts; ++part) {
        const Ints packed = kUnpacked ? Ints{} : load<Ints>(lines + part * kBytes);
        const Ints halves[] = {kUnpacked ? unpacked[0] : low(packed), kUnpacked ? unpacked[1] : high(packed)};
        for (int row = 0; row < kTileRows; ++row) {
          const Ints four_inputs = broadcast(load<int32_t>(x + row * stride));
          for (int half = 0; half < 2; ++half) chain[row][part][half] = add(chain[row][part][half], halves[half], four_inputs);
        }
      }
      lines += kLine, unpacked += 2, x += 4;
    };
    if constexpr (kFixedRuns) {
#pragma GCC unroll 8
      for (int line = 0; line < kRun; ++line) add_line(run_sums);
    } else {
      int count = std::min(left, run);
      if constexpr (kChains > 1) {
        Ints chains[kChains][kTileRows][kTileParts][2] = {};
        for (; count >= kChains; count -= kChains)
          for (auto& chain : chains) add_line(chain);
        for (const auto& chain : chains)
          for (int row = 0; row < kTileRows; ++row)
            for (int part = 0; part < kTileParts; ++part)
              for (int half = 0; half < 2; ++half) run_sums[row][part][half] += chain[row][part][half];
      }
#pragma GCC unroll 4
      for (; count > 0; --count) add_line(run_sums);
    }
    for (int part = 0; part < kTileParts; ++part)
      for (int half = 0; half < 2; ++half) {
        const Ints factor = kFold == Fold::kWhole ? Ints{} : factors[half * kParts + part];
        for (int row = 0; row < kTileRows; ++row) {
          Ints& sum = sums[row * kHalves + half * kParts + part];
          const Ints run_sum = run_sums[row][part][half];
          if (kFold == Fold::kWhole) sum = Ints(Words(sum) + Words(total(run_sum)));
          if (kFold == Fold::kSteps) sum = add_times(sum, run_sum, factor);
          if (kFold == Fold::kScales) sum = Ints(Floats(sum) + __builtin_convertvector(total(run_sum), Floats) * Floats(factor));
        }
      }
    if (kFold != Fold::kWhole && ++within == runs_of_group) within = 0, factors += kHalves;
  }
}

// The innermost loop for inputs without a sign: adds the products of `kTileRows` rows and a block to `sums` [rows, 2, parts].
// `codes` [lines, 2, parts] have a sign, so a run's sum is at most 16 x 255 x 8 and fits 16 bits.
template <int kTileRows>
__attribute__((noinline)) void add_unsigned_tile(const Ints* codes, const Ints* steps, int groups, const int8_t* x, size_t stride,
                                                 Ints* sums, Prefetcher& next) {
  constexpr int kPrefetchLines = (kRun * kUnsignedRows + kManyRows - 1) / kManyRows;  // so the fewest rows fetch a whole block
  for (; groups > 0; --groups, steps += kHalves) {
    next.ask_for<kPrefetchLines>();
    Ints run_sums[kTileRows][kHalves];
#pragma GCC unroll 8
    for (int line = 0; line < kRun; ++line, codes += kHalves, x += 4)
      for (int row = 0; row < kTileRows; ++row) {
        const Ints four_inputs = broadcast(load<int32_t>(x + row * stride));
        for (int i = 0; i < kHalves; ++i) run_sums[row][i] = add(line ? run_sums[row][i] : Ints{}, four_inputs, codes[i]);
      }
    for (int row = 0; row < kTileRows; ++row)
      for (int i = 0; i < kHalves; ++i) sums[row * kHalves + i] = add_times(sums[row * kHalves + i], run_sums[row][i], steps[i]);
    asm volatile("" ::: "memory");  // `sums` stay in memory: the registers are full
  }
}

// Splits the bytes of a block into halves with a sign, `codes` [lines, 2, parts], and sets `ones` [2, parts] to their products with
// a row of ones.  In 8 bits a low half from 8 on carries one into its high half, so both have a magnitude of at most 8.
template <int kBits>
__attribute__((noinline)) void unpack_signed(const uint8_t* lines, const Ints* steps, int groups, Ints* __restrict codes,
                                             Ints* __restrict ones) {
  for (int i = 0; i < kHalves; ++i) ones[i] = keep_order(Ints{});
  for (; groups > 0; --groups, steps += kHalves) {
    Ints sums[kHalves] = {};  // in each byte, of eight codes
#pragma GCC unroll 8
    for (int line = 0; line < kRun; ++line, lines += kLine, codes += kHalves) {
      __builtin_prefetch(lines + kPrefetchBytes);
      for (int part = 0; part < kParts; ++part) {
        const Ints both = keep_order(load<Ints>(lines + part * kBytes));
        Bytes halves[] = {Bytes(low(both)) - 8, Bytes(high(both)) - 8};
        if constexpr (kBits == 8) {
          halves[1] -= Bytes(halves[0] >= 0);  // true is -1
          halves[0] = (Bytes(low(both)) ^ 8) - 8;
        }
        for (int half = 0; half < 2; ++half) {
          const int i = half * kParts + part;
          codes[i] = Ints(halves[half]);
          sums[i] = keep_order(Ints(Bytes(sums[i]) + halves[half]));
        }
      }
    }
    for (int i = 0; i < kHalves; ++i) ones[i] = add_times(ones[i], add(Ints{}, broadcast(0x01010101), sums[i]), steps[i]);
  }
}

// The product of all rows with one weight.
template <Fold kFold>
class Product {
 public:
  Product(const Weight& weight, const Rows& x, float* y)
      : weight_(weight), x_(x), y_(y), length_(x.lines()), shifted_(x.is_shifted()) {
    const int group = kFold == Fold::kScales ? weight.group / 4 : kRun;
    // A run ends before a sum of 16 bits can overflow, and at the end of a group.
    if (kFold == Fold::kWhole) {  // each line adds two products of an input and a code of at most 15
      run_ = kNarrow ? 32767 / (30 * x.largest) / kRun * kRun : length_;
    } else if (kFold == Fold::kSteps) {  // both sums of a lane together must fit 16 bits
      run_ = x.largest < 128 ? kRun : kRun / 2;
    } else {
      for (run_ = kNarrow ? std::min(group, kRun) : group; group % run_;) --run_;
    }
    runs_ = (length_ + run_ - 1) / run_;
    groups_ = (length_ + group - 1) / group;
    runs_of_group_ = group / run_;
    corrections_.reset(new int32_t[size_t(x.number + 1) * runs_]);
  }

  void run(const Helpers* helpers) {
    if constexpr (kIsX86 && kNarrow && kFold != Fold::kScales) {
      const bool has_short_runs = run_ <= kRun;  // small inputs allow longer ones, which they would lose without their sign
      if (x_.number >= kManyRows && x_.length % (4 * kRun) == 0 && has_short_runs) return run_unsigned(helpers);
    }
    const Chunks chunks(x_, kRows);
    chunks.prepare(helpers, [&](int row) { find_corrections(row); });
    if (shifted_) find_corrections(x_.number);
    chunks.multiply(weight_.blocks(), helpers, [&](Range blocks, Range rows) {
      for (int block = blocks.first; block < blocks.end; ++block) multiply_block(block, rows.first, rows.end);
    });
  }

 private:
  void run_unsigned(const Helpers* helpers) const {
    const Chunks chunks(x_, kUnsignedRows);
    chunks.prepare(helpers, [&](int row) { x_.remove_sign(row); });
    chunks.multiply(weight_.blocks(), helpers, [&](Range blocks, Range rows) {
      for (int block = blocks.first; block < blocks.end; ++block) multiply_unsigned_block(block, rows.first, rows.end);
    });
  }

  // For each run of a row, -8 times the sum of its inputs: what the zero point adds to every output.
  void find_corrections(int row) {
    const int8_t* bytes = x_.at(row);
    int32_t* corrections = corrections_.get() + size_t(row) * runs_;
    for (int left = 4 * length_; left > 0; left -= 4 * run_, bytes += 4 * run_)
      *corrections++ = as_sum(-8 * sum_of(bytes, std::min(left, 4 * run_)));
  }

  // The steps or scales of a block's groups, as `add_tile` multiplies by them.
  const Ints* factors_of(int block) const {
    Ints* factors = scratch<Ints, 1>(size_t(groups_) * kHalves);
    if (kFold == Fold::kSteps) {
      const int8_t* __restrict steps = weight_.steps + size_t(block) * groups_ * 2 * kWide;
      const int number = groups_ * 2 * kWide;
      for (int i = 0; i < number; i += 64) __builtin_prefetch(steps + number + i);  // those of the next block
      int32_t* __restrict to = reinterpret_cast<int32_t*>(factors);
      for (int i = 0; i < number; ++i) to[i] = as_step(steps[i]);
    } else if (kFold == Fold::kScales) {
      for (int group = 0; group < groups_; ++group) {
        float scales[2 * kWide];
        weight_.read_scales(group, block, scales);
        for (int i = 0; weight_.bits == 8 && i < kWide; ++i) scales[kWide + i] = 16 * scales[i];
        std::memcpy(factors + group * kHalves, scales, sizeof scales);
      }
    }
    return factors;
  }

  // Splits the bytes of a block into their halves once, for all the tiles that follow.
  const Ints* unpack(const uint8_t* lines) const {
    Ints* const unpacked = scratch<Ints, 2>(size_t(length_) * kHalves);
    for (int line = 0, length = length_; line < length; ++line, lines += kLine) {
      __builtin_prefetch(lines + kPrefetchBytes);
      for (int part = 0; part < kParts; ++part) {
        const Ints both = load<Ints>(lines + part * kBytes);
        Ints* to = unpacked + (size_t(part) * length + line) * 2;
        to[0] = low(both), to[1] = high(both);
      }
    }
    return unpacked;
  }

  // Sets `sums` to the products of up to `kTileRows` rows with a block, by the version of `add_tile` that fits.
  template <int kTileRows>
  void add_rows(const Block& block, int row, int rows, Ints* sums) const {
    if constexpr (kTileRows > 1) {
      if (rows < kTileRows) return add_rows<kTileRows - 1>(block, row, rows, sums);
    }
#pragma GCC unroll 64  // a call of memset takes longer
    for (int i = 0; i < kTileRows * kHalves; ++i) sums[i] = keep_order(Ints{});
    const int32_t* corrections = corrections_.get() + size_t(row) * runs_;
    constexpr int kTileParts = kTileRows * kParts <= kRegisters / 4 ? kParts : 1;
    const bool is_short = run_ == kRun && length_ % kRun == 0;
    auto add = is_short ? add_tile<kFold, true, false, kTileRows, kTileParts> : add_tile<kFold, false, false, kTileRows, kTileParts>;
    if (kTileRows == kRows && block.unpacked)
      add = is_short ? add_tile<kFold, true, true, kRows, 1> : add_tile<kFold, false, true, kRows, 1>;
    for (int part = 0; part < kParts; part += kTileParts) add(block, part, x_.at(row), x_.stride, corrections, runs_, sums);
  }

  // Writes the outputs of one block for the rows from `first` up to `last`.
  void multiply_block(int index, int first, int last) const {
    const uint8_t* lines = lines_of(index);
    const Block block{lines, last - first > 2 * kRows ? unpack(lines) : nullptr, factors_of(index),
                      length_, run_, runs_of_group_, broadcast(weight_.bits == 4 ? -1 : 0)};
    Floats scales[kHalves], bias[kHalves];
    weight_.read_bias(index, reinterpret_cast<float*>(bias));
    if (kFold != Fold::kScales) weight_.read_scales(0, index, reinterpret_cast<float*>(scales));
    Ints ones[kHalves] = {}, sums[kRows * kHalves];
    if (shifted_) add_rows<1>(block, x_.number, 1, ones);
    for (int row = first; row < last; row += kRows) {
      const int rows = std::min(kRows, last - row);
      add_rows<kRows>(block, row, rows, sums);
      if (shifted_) unshift(row, rows, sums, ones);
      weight_.bits == 4 ? finish<4>(index, row, rows, sums, scales, bias) : finish<8>(index, row, rows, sums, scales, bias);
    }
  }

  // Adds the products of up to `kTileRows` rows without a sign and a block to `sums`.
  template <int kTileRows>
  void add_unsigned_rows(const Ints* codes, const Ints* steps, int row, int rows, Ints* sums, Prefetcher& next) const {
    if constexpr (kTileRows > 1) {
      if (rows < kTileRows) return add_unsigned_rows<kTileRows - 1>(codes, steps, row, rows, sums, next);
    }
    add_unsigned_tile<kTileRows>(codes, steps, groups_, x_.at(row), x_.stride, sums, next);
  }

  // As `multiply_block`, for rows that have lost their sign.
  void multiply_unsigned_block(int index, int first, int last) const {
    const Strip strip(weight_, index * weight_.width() / kStrip);
    prefetch_scales_and_bias(index + 1);
    const Ints* const steps = kFold == Fold::kSteps ? factors_of(index) : steps_of_one();
    Ints* const codes = scratch<Ints, 2>(size_t(length_) * kHalves);
    Ints ones[kHalves], sums[kBandRows * kHalves];
    (weight_.bits == 4 ? unpack_signed<4> : unpack_signed<8>)(lines_of(index), steps, groups_, codes, ones);
    Prefetcher next{lines_of(index + 1), lines_of(std::min(index + 2, weight_.blocks()))};
    Floats scales[kHalves], bias[kHalves];
    weight_.read_scales(0, index, reinterpret_cast<float*>(scales));
    weight_.read_bias(index, reinterpret_cast<float*>(bias));
    for (int row = first; row < last; row += kBandRows) {
      const int rows = std::min(kBandRows, last - row);
      for (int i = 0; i < kHalves; ++i) {
        const Ints of_zero_point = plus(Ints{}, ones[i], -kUnsignedZero);
        for (int within = 0; within < rows; ++within) sums[within * kHalves + i] = of_zero_point;
      }
      if (shifted_) unshift(row, rows, sums, ones);
      for (int done = 0; done < rows; done += kUnsignedRows) {
        const int tile_rows = std::min(kUnsignedRows, rows - done);
        strip.prefetch_outputs(y_ + size_t(row + done) * weight_.outputs + index * weight_.width(), tile_rows);
        add_unsigned_rows<kUnsignedRows>(codes, steps, row + done, tile_rows, sums + done * kHalves, next);
      }
      weight_.bits == 4 ? finish<4>(index, row, rows, sums, scales, bias) : finish<8>(index, row, rows, sums, scales, bias);
    }
  }

  const uint8_t* lines_of(int block) const { return weight_.lines + size_t(block) * length_ * kLine; }

  // What `factors_of` would give for a weight without steps, if it had steps of one.
  const Ints* steps_of_one() const {
    Ints* const steps = scratch<Ints, 1>(size_t(groups_) * kHalves);
    std::fill_n(steps, groups_ * kHalves, broadcast(as_step(1)));
    return steps;
  }

  // Asks for what `finish` needs for a block.  With few rows, nothing else would hide the wait for memory.
  __attribute__((always_inline)) void prefetch_scales_and_bias(int block) const {
    if (block == weight_.blocks()) return;
    const float* const further_bias = weight_.epilogue ? weight_.epilogue->bias : nullptr;
    for (const float* const row : {weight_.scales, weight_.bias, further_bias})
      for (int i = 0; row && i <= weight_.width(); i += kWide) __builtin_prefetch(row + block * weight_.width() + i);
  }

  // sums + times * more, as floats where groups have scales, else as integers that may wrap around.
  static Ints plus(Ints sums, Ints more, int32_t times) {
    return kFold == Fold::kScales ? Ints(Floats(sums) + float(times) * Floats(more)) : Ints(Words(sums) + Words(more) * uint32_t(times));
  }

  // Adds what each row's shift has taken from its sums; `ones` are the sums of a row of ones.
  void unshift(int first, int rows, Ints* sums, const Ints* ones) const {
    for (int i = 0; i < rows * kHalves; ++i) sums[i] = plus(sums[i], ones[i % kHalves], x_.shift[first + i / kHalves]);
  }

  // Dequantizes the sums of some rows, adds the bias, and writes them.  In 8 bits a sum is its low half plus 16 times its high one.
  template <int kBits>
  void finish(int block, int first, int rows, const Ints* sums, const Floats* scales, const Floats* bias) const {
    constexpr int kVectors = kBits == 4 ? kHalves : kParts;
    const int column = block * kVectors * kLanes;
    const float* const row_scales = x_.scale.data() + first;
    write_tile<kVectors>(weight_, y_ + size_t(first) * weight_.outputs + column, column, rows, [=](int row, int i) {
      const Ints* const of_row = sums + row * kHalves;
      const Ints sum = kBits == 4 ? of_row[i] : plus(of_row[i], of_row[kParts + i], kFold == Fold::kScales ? 1 : 16);
      return kFold == Fold::kScales ? Floats(sum) * row_scales[row] + bias[i]
                                    : __builtin_convertvector(sum, Floats) * (row_scales[row] * scales[i]) + bias[i];
    });
  }

  const Weight& weight_;
  const Rows& x_;
  float* const y_;
  const int length_;  // lines of a block
  const bool shifted_;
  int run_, runs_, groups_, runs_of_group_;
  std::unique_ptr<int32_t[]> corrections_;  // [rows + 1, runs]
};

// How many of `threads` would each get more than `products` multiplications, the cost of having one join.  Reading the weight
// from memory takes about as long as multiplying two rows.
int count_useful_threads(const Weight& weight, const Inputs& x, int threads, double products) {
  return int(std::min<double>(threads, (x.rows + 2.0) * weight.inputs * weight.outputs / products));
}

// Writes the outputs of the rows of zeros at the end, such as padding, which are the bias.  Returns the rows before them.
Inputs leave_out_padding(const Weight& weight, Inputs x, float* y) {
  const Epilogue* const epilogue = weight.epilogue;  // all of whose activations keep a zero
  const bool changes_zeros = epilogue && (weight.bias || epilogue->bias || epilogue->residual || !std::isfinite(epilogue->factor));
  for (; x.rows; --x.rows) {
    const float* const row = x.numbers + size_t(x.rows - 1) * weight.inputs;
    if (!weight.inputs || row[0] != 0 || largest_of(row, weight.inputs) != 0) break;
    float* const outputs = y + size_t(x.rows - 1) * weight.outputs;
    if (weight.bias) std::copy_n(weight.bias, weight.outputs, outputs);
    else std::fill_n(outputs, weight.outputs, 0.0f);
    if (changes_zeros) epilogue->apply(outputs, 1, weight.outputs);
  }
  return x;
}

}  // namespace

extern "C" void project(const Weight* weight, const Inputs* padded, float* y, const Helpers* helpers) {
  const Inputs x = leave_out_padding(*weight, *padded, y);
  if (!x.rows) return;
  Helpers useful = helpers ? *helpers : Helpers{};
  useful.number = count_useful_threads(*weight, x, useful.number, kWakeProducts);
  helpers = useful.number > 1 ? &useful : nullptr;
  if (x.kind == Inputs::kNumbers) {
    multiply_numbers(*weight, x, y, helpers);
    if (weight->epilogue) weight->epilogue->apply(y, x.rows, weight->outputs);
    return;
  }
  const Rows rows(x, weight->inputs, helpers);
  const bool suits_bytes = rows.number >= kManyRows && (weight->steps || weight->group >= weight->inputs);
  if constexpr (kHasMatrices) {
    if (suits_bytes && may_use_matrices()) return ByteProduct<true>(*weight, rows, y).run(helpers);
  }
  if constexpr (kHasVnni) {
    if (suits_bytes) return ByteProduct<false>(*weight, rows, y).run(helpers);
  }
  if (weight->steps) Product<Fold::kSteps>(*weight, rows, y).run(helpers);
  else if (weight->group < weight->inputs) Product<Fold::kScales>(*weight, rows, y).run(helpers);
  else Product<Fold::kWhole>(*weight, rows, y).run(helpers);
}

// The product for callers without a thread pool, such as NumPy programs: it starts up to `threads` itself.
extern "C" void project_alone(const Weight* weight, const Inputs* x, float* y, int threads) {
  const auto start = [](void*, std::function<void()> task) {
    try {
      std::thread(std::move(task)).detach();
    } catch (const std::system_error&) {  // The caller does what no helper takes.
    }
  };
  const Helpers helpers{start, nullptr, count_useful_threads(*weight, *x, threads, kStartProducts)};
  project(weight, x, y, &helpers);
}

// Whether this processor has a set of instructions that the file is compiled for.
extern "C" int runs(const char* instructions) {
  const std::string name = instructions;
#if defined(__x86_64__)
  // The processor is asked itself: with Zig's runtime library, `__builtin_cpu_supports` denies everything.
  const auto has = [](unsigned flags, unsigned wanted) { return (flags & wanted) == wanted; };
  unsigned unused, older = 0, newer = 0, newest = 0, matrices = 0, last_subleaf = 0, extended = 0, saved = 0;
  __get_cpuid(1, &unused, &unused, &older, &unused);
  __get_cpuid_count(7, 0, &last_subleaf, &newer, &newest, &matrices);
  if (last_subleaf >= 1) __get_cpuid_count(7, 1, &extended, &unused, &unused, &unused);
  if (has(older, bit_OSXSAVE)) __asm__ volatile("xgetbv" : "=a"(saved), "=d"(unused) : "c"(0));
  constexpr unsigned kNarrowRegisters = 0x06, kWideRegisters = 0xe6, kMatrixRegisters = 0x60000;  // which the system must save, by XCR0
  constexpr unsigned kAvxVnni = 1 << 4, kAmxTileAndInt8 = 3 << 24;  // older compilers have no names for these
  // The flag of a set lets the compiler use the older ones too.
  const bool narrow = has(older, bit_SSE4_2 | bit_POPCNT | bit_AVX | bit_FMA) && has(newer, bit_AVX2) && has(saved, kNarrowRegisters);
  const bool wide = narrow && has(newer, bit_AVX512F | bit_AVX512BW) && has(saved, kWideRegisters);
  const bool vnni = wide && has(newest, bit_AVX512VNNI);
  if (name == "avx2") return narrow;
  if (name == "avxvnni") return narrow && has(extended, kAvxVnni);
  if (name == "avx512") return wide;
  if (name == "vnni") return vnni;
  if (name == "amx") return vnni && has(matrices, kAmxTileAndInt8) && has(saved, kMatrixRegisters);
#elif defined(__aarch64__) && defined(__linux__)
  const unsigned long needed = HWCAP_ASIMDDP | HWCAP_ASIMDRDM | HWCAP_ATOMICS | HWCAP_CRC32;  // with Armv8.2's own
  if (name == "dotprod") return (getauxval(AT_HWCAP) & needed) == needed;
#elif defined(__aarch64__) && defined(__APPLE__)
  if (name == "dotprod") return 1;
#endif
  return name == "plain";
}
