// XLA's FFI handlers for products of codes, convolutions, attention, LSTM layers and spins.  Each checks its buffers and calls a kernel.

#include "calls.h"

#include <algorithm>
#include <utility>

#include "attention.h"
#include "convolution.h"
#include "depthwise.h"
#include "spins.h"
#include "xla/ffi/api/ffi.h"

namespace ffi = xla::ffi;
using Numbers = ffi::Buffer<ffi::F32>;
using Result = ffi::ResultBuffer<ffi::F32>;

// Lets a handler ask for threads by its signature.
template <>
struct ffi::CtxBinding<ffi::ThreadPool> {
  using Ctx = ffi::ThreadPool;
};

static Project* product = nullptr;
static LSTMForward* forward = nullptr;
static LSTMBackward* backward = nullptr;
static Attend* attention = nullptr;
static Convolve* convolution = nullptr;
static ConvolveDepthwise* depthwise = nullptr;
static SweepSpins* spin_sweep = nullptr;
static Normalize* normalization = nullptr;

// Points the handlers at the kernels of the library that suits this processor.
extern "C" void use(Project* project, LSTMForward* lstm_forward, LSTMBackward* lstm_backward, Attend* attend, Convolve* convolve,
                    ConvolveDepthwise* convolve_depthwise, SweepSpins* sweep, Normalize* normalize) {
  product = project, forward = lstm_forward, backward = lstm_backward, attention = attend, convolution = convolve;
  depthwise = convolve_depthwise, spin_sweep = sweep, normalization = normalize;
}

static Helpers helpers_of(ffi::ThreadPool& pool) {
  const auto schedule = [](void* pool, std::function<void()> task) {
    static_cast<ffi::ThreadPool*>(pool)->Schedule(std::move(task));
  };
  return {schedule, &pool, int(pool.num_threads())};
}

// The data of an optional array; null if it is empty, which is how programs leave it out.
template <ffi::DataType kType>
static auto given(const ffi::Buffer<kType>& array) {
  return array.element_count() ? array.typed_data() : nullptr;
}

#include "epilogue_call.h"

// XLA has checked types and ranks; sizes are checked here, since a program may come from anywhere.
static ffi::Error RunProduct(ffi::ThreadPool pool, ffi::BufferR2<ffi::F32> x, ffi::Buffer<ffi::U8> lines,
                             ffi::Buffer<ffi::S8> steps, Numbers scales, Numbers smoothing, ffi::RemainingArgs of_epilogue,
                             ffi::ResultBufferR2<ffi::F32> y, int32_t bits, int32_t kind, int32_t rotation, int32_t stepped_bits) {
  const int64_t rows = x.dimensions()[0], inputs = x.dimensions()[1], outputs = y->dimensions()[1];
  const auto fits = [](int64_t size) { return 0 < size && size < 1 << 30; };
  if (!fits(rows + 1) || !fits(inputs) || !fits(outputs) || y->dimensions()[0] != rows || (bits != 4 && bits != 8) ||
      kind < Inputs::kNumbers || kind > Inputs::kCodes ||
      (stepped_bits && (stepped_bits < 2 || stepped_bits > 4 || inputs % kStepped)))
    return ffi::Error::InvalidArgument("a product of codes has wrong sizes or options");
  const int64_t groups = std::max<int64_t>(1, scales.element_count() / outputs);
  Weight weight{lines.typed_data(), given(steps), given(scales), nullptr,
                bits,               int(inputs),  int(outputs),  int(inputs / groups)};
  const size_t blocks = weight.blocks();
  if (lines.element_count() != blocks * ((inputs + 3) / 4) * 64 ||
      (weight.scales && scales.element_count() != size_t(groups * outputs)) || (groups > 1 && inputs % (4 * groups)) ||
      (weight.steps && (steps.element_count() != blocks * inputs || inputs % kStepped || bits != 4 || groups > 1)) ||
      (given(smoothing) && smoothing.element_count() != size_t(inputs)) ||
      (rotation != 1 && (rotation < 32 || rotation & (rotation - 1) || inputs % rotation)))
    return ffi::Error::InvalidArgument("the arrays of a packed weight do not fit its shape");
  Epilogue epilogue;
  if (!read_epilogue(of_epilogue, y, &epilogue, &weight)) return epilogue_misfit();
  const Inputs from{x.typed_data(), given(smoothing), int(rows), Inputs::Kind(kind), rotation, stepped_bits};
  const Helpers helpers = helpers_of(pool);
  product(&weight, &from, y->typed_data(), &helpers);
  return ffi::Error::Success();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_product, RunProduct,
                              ffi::Ffi::Bind()
                                  .Ctx<ffi::ThreadPool>()
                                  .Arg<ffi::BufferR2<ffi::F32>>()
                                  .Arg<ffi::Buffer<ffi::U8>>()
                                  .Arg<ffi::Buffer<ffi::S8>>()
                                  .Arg<Numbers>()
                                  .Arg<Numbers>()
                                  .RemainingArgs()
                                  .Ret<ffi::BufferR2<ffi::F32>>()
                                  .Attr<int32_t>("bits")
                                  .Attr<int32_t>("kind")
                                  .Attr<int32_t>("rotation")
                                  .Attr<int32_t>("stepped_bits"));

#include "attention_call.h"
#include "convolution_call.h"
#include "depthwise_call.h"
#include "spins_call.h"

// The sizes of a layer whose gates are [..., batch, frames, directions, 4 size].
static LSTMShape shape_of(const Numbers& gates, const ffi::Buffer<ffi::S32>& lengths) {
  const auto sizes = gates.dimensions();
  const size_t last = sizes.size() - 1;
  int problems = 1;
  for (size_t i = 0; i + 4 <= last; ++i) problems *= int(sizes[i]);
  return {problems, int(sizes[last - 3]), int(sizes[last - 2]), int(sizes[last - 1]), int(sizes[last] / 4), lengths.typed_data()};
}

// Whether the lengths, the weight, and the element counts of arrays of frames and of states all fit the shape of `gates`.
static bool fit(const Numbers& gates, const ffi::Buffer<ffi::S32>& lengths, const Numbers& recurrent,
                std::initializer_list<size_t> of_frames, std::initializer_list<size_t> of_states) {
  const auto sizes = gates.dimensions();
  if (sizes.size() < 4 || sizes.back() % 4 || gates.element_count() >= size_t(1) << 40) return false;
  const LSTMShape shape = shape_of(gates, lengths);
  const size_t rows = size_t(shape.problems) * shape.batch, width = size_t(shape.directions) * shape.size;
  const auto all = [](auto counts, size_t count) { return size_t(std::count(counts.begin(), counts.end(), count)) == counts.size(); };
  return shape.directions <= 2 && lengths.element_count() == rows && all(of_frames, rows * shape.frames * width) &&
         all(of_states, rows * width) && recurrent.element_count() == shape.problems * width * 4 * shape.size &&
         std::all_of(shape.lengths, shape.lengths + rows, [&](int32_t length) { return 0 <= length && length <= shape.frames; });
}

static ffi::Error misfit() { return ffi::Error::InvalidArgument("the arrays or lengths of an LSTM layer do not fit each other"); }

static ffi::Error RunForward(ffi::ThreadPool pool, ffi::Buffer<ffi::S32> lengths, Numbers projected, Numbers recurrent,
                             Numbers scales, Numbers site, Numbers hidden, Numbers cell, Result hiddens, Result entered,
                             Result cells, Result gates, Result last_hidden, Result last_cell) {
  if (!fit(projected, lengths, recurrent, {hiddens->element_count(), entered->element_count(), cells->element_count()},
           {hidden.element_count(), cell.element_count(), last_hidden->element_count(), last_cell->element_count()}) ||
      gates->element_count() != projected.element_count())
    return misfit();
  const LSTMShape shape = shape_of(projected, lengths);
  const size_t weights = size_t(shape.problems) * shape.directions;
  if (given(site) && (site.element_count() != 3 * weights || scales.element_count() != weights * 4 * shape.size)) return misfit();
  const Helpers helpers = helpers_of(pool);
  forward(shape, projected.typed_data(), recurrent.typed_data(), given(scales), given(site),
          hidden.typed_data(), cell.typed_data(), hiddens->typed_data(), entered->typed_data(), cells->typed_data(),
          gates->typed_data(), last_hidden->typed_data(), last_cell->typed_data(), &helpers);
  return ffi::Error::Success();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_lstm_forward, RunForward);

static ffi::Error RunBackward(ffi::ThreadPool pool, ffi::Buffer<ffi::S32> lengths, Numbers recurrent, Numbers cell,
                              Numbers cells, Numbers gates, Numbers slope, Numbers gradients, Numbers last_hidden,
                              Numbers last_cell, Result dz, Result seen, Result dhidden, Result dcell) {
  if (!fit(gates, lengths, recurrent, {cells.element_count(), gradients.element_count(), seen->element_count()},
           {cell.element_count(), last_hidden.element_count(), last_cell.element_count(), dhidden->element_count(),
            dcell->element_count()}) ||
      dz->element_count() != gates.element_count() || (given(slope) && slope.element_count() != cells.element_count()))
    return misfit();
  const Helpers helpers = helpers_of(pool);
  backward(shape_of(gates, lengths), recurrent.typed_data(), cell.typed_data(), cells.typed_data(), gates.typed_data(),
           given(slope), gradients.typed_data(), last_hidden.typed_data(), last_cell.typed_data(), dz->typed_data(),
           seen->typed_data(), dhidden->typed_data(), dcell->typed_data(), &helpers);
  return ffi::Error::Success();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_lstm_backward, RunBackward);
