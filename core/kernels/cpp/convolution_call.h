// XLA's FFI handler of convolutions; a part of calls.cpp, which is compiled as one file since XLA's headers take long.

// `axes` has the stride, the padding and the spacing of the height, then of the width; for these and `taps` see convolution.h.
static ffi::Error RunConvolution(ffi::ThreadPool pool, ffi::BufferR4<ffi::F32> x, ffi::Buffer<ffi::U8> lines,
                                 ffi::Buffer<ffi::S8> steps, Numbers scales, Numbers smoothing, ffi::RemainingArgs of_epilogue,
                                 ffi::ResultBufferR4<ffi::F32> y, ffi::Span<const int32_t> taps, ffi::Span<const int32_t> axes,
                                 int32_t bits, int32_t rotation, bool by_pixel, int32_t stepped_bits, bool has_codes) {
  const auto wrong = [] { return ffi::Error::InvalidArgument("a convolution of codes has wrong sizes or options"); };
  const auto fits = [](int64_t size) { return 0 < size && size < 1 << 30; };
  const auto sizes = x.dimensions(), results = y->dimensions();
  if (!std::all_of(sizes.begin(), sizes.end(), fits) || !std::all_of(results.begin(), results.end(), fits) ||
      results[0] != sizes[0] || axes.size() != 6 || !fits(taps.size()) || taps.size() % 2 || (bits != 4 && bits != 8) ||
      (stepped_bits && (stepped_bits < 2 || stepped_bits > 4)) ||
      std::any_of(taps.begin(), taps.end(), [](int32_t position) { return position < 0; }))
    return wrong();

  Images images{x.typed_data(), smoothing.typed_data(), taps.begin(), int(sizes[0]), int(sizes[3]), int(taps.size() / 2),
                rotation,       {},                     by_pixel,     stepped_bits,  has_codes};
  for (int i = 0; i < 2; ++i) {
    images.axes[i] = {int(sizes[1 + i]), int(results[1 + i]), axes[3 * i], axes[3 * i + 1], axes[3 * i + 2]};
    if (!fits(images.axes[i].stride) || !fits(images.axes[i].spacing) || !fits(images.extent(i))) return wrong();
  }
  const int64_t inputs = (sizes[3] * images.tap_count + kStepped - 1) / kStepped * kStepped;
  const int64_t rotated = by_pixel ? sizes[3] : inputs;
  constexpr double kMostElements = 0x1p36;  // of a padded image or of all results, so that tasks can be counted in 32 bits
  if (inputs >= 1 << 28 || (rotation != 1 && rotation != 32 && rotation != 64 && rotation != 128) ||
      rotated % std::max(rotation, kStepped) ||
      double(images.extent(0)) * images.extent(1) * sizes[3] > kMostElements || y->element_count() > kMostElements)
    return wrong();

  Weight weight{lines.typed_data(), given(steps), scales.typed_data(), nullptr, bits, int(inputs), int(results[3]), int(inputs)};
  const size_t blocks = weight.blocks();
  if (lines.element_count() != blocks * inputs / 4 * 64 || steps.element_count() != (bits == 4 ? blocks * inputs : 0) ||
      scales.element_count() != size_t(weight.outputs) || smoothing.element_count() != size_t(rotated))
    return ffi::Error::InvalidArgument("the arrays of a packed weight do not fit its shape");
  Epilogue epilogue;
  if (!read_epilogue(of_epilogue, y, &epilogue, &weight)) return epilogue_misfit();
  const Helpers helpers = helpers_of(pool);
  convolution(&weight, &images, y->typed_data(), &helpers);
  return ffi::Error::Success();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_convolution, RunConvolution,
                              ffi::Ffi::Bind()
                                  .Ctx<ffi::ThreadPool>()
                                  .Arg<ffi::BufferR4<ffi::F32>>()
                                  .Arg<ffi::Buffer<ffi::U8>>()
                                  .Arg<ffi::Buffer<ffi::S8>>()
                                  .Arg<Numbers>()
                                  .Arg<Numbers>()
                                  .RemainingArgs()
                                  .Ret<ffi::BufferR4<ffi::F32>>()
                                  .Attr<ffi::Span<const int32_t>>("taps")
                                  .Attr<ffi::Span<const int32_t>>("axes")
                                  .Attr<int32_t>("bits")
                                  .Attr<int32_t>("rotation")
                                  .Attr<bool>("by_pixel")
                                  .Attr<int32_t>("stepped_bits")
                                  .Attr<bool>("has_codes"));
