// XLA's FFI handler of depthwise convolutions; a part of calls.cpp, which is compiled as one file since XLA's headers take long.

// `axes` has the stride, the padding, the dilation and the spacing of the height, then of the width; see depthwise.h.
static ffi::Error RunDepthwise(ffi::ThreadPool pool, ffi::BufferR4<ffi::F32> x, ffi::BufferR3<ffi::F32> kernel,
                               ffi::ResultBufferR4<ffi::F32> y, ffi::Span<const int32_t> axes) {
  const auto wrong = [] { return ffi::Error::InvalidArgument("a depthwise convolution has wrong sizes or options"); };
  const auto fits = [](int64_t size) { return 0 < size && size < 1 << 30; };
  const auto all_fit = [&](auto sizes) { return std::all_of(sizes.begin(), sizes.end(), fits); };
  const auto sizes = x.dimensions(), taps = kernel.dimensions(), results = y->dimensions();
  if (!all_fit(sizes) || !all_fit(taps) || !all_fit(results) || axes.size() != 8 || results[0] != sizes[0] ||
      results[3] != sizes[3] || taps[2] != sizes[3] || !fits(results[0] * results[1]))
    return wrong();

  Depthwise problem{x.typed_data(), kernel.typed_data(), y->typed_data(), int(sizes[0]), int(sizes[3]), {}};
  for (int i = 0; i < 2; ++i) {
    const int32_t* given = axes.begin() + 4 * i;
    const DepthwiseAxis axis{int(sizes[1 + i]), int(results[1 + i]), int(taps[i]), given[0], given[1], given[2], given[3]};
    if (!fits(axis.stride) || !fits(axis.dilation) || !fits(axis.spacing) || !fits(results[1 + i] * taps[i])) return wrong();
    problem.axes[i] = axis;
  }
  const Helpers helpers = helpers_of(pool);
  depthwise(&problem, &helpers);
  return ffi::Error::Success();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_depthwise, RunDepthwise,
                              ffi::Ffi::Bind()
                                  .Ctx<ffi::ThreadPool>()
                                  .Arg<ffi::BufferR4<ffi::F32>>()
                                  .Arg<ffi::BufferR3<ffi::F32>>()
                                  .Ret<ffi::BufferR4<ffi::F32>>()
                                  .Attr<ffi::Span<const int32_t>>("axes"));
