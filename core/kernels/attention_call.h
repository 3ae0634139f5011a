// XLA's FFI handler of attention; a part of calls.cpp, which is compiled as one file since XLA's headers take long.

static ffi::Error RunAttention(ffi::ThreadPool pool, Numbers query, ffi::AnyBuffer key, ffi::AnyBuffer value,
                               ffi::Buffer<ffi::PRED> visible, Result output, bool heads_first) {
  const auto wrong = [] { return ffi::Error::InvalidArgument("the arrays of attention do not fit each other"); };
  const auto sizes = query.dimensions();
  const size_t rank = sizes.size(), count = query.element_count();
  if (rank < 3 || visible.dimensions().size() != rank - 1 || !count || count >= 1 << 30) return wrong();
  const size_t queries = sizes[rank - 3], heads = sizes[rank - 2], size = sizes[rank - 1], batch = count / (queries * heads * size);
  const size_t masks = visible.dimensions()[rank - 3], keys = visible.dimensions()[rank - 2];
  const bool is_half = key.element_type() == ffi::BF16;
  if ((size != 64 && size != 128) || (masks != 1 && masks != queries) || keys >= 1 << 30 || output->element_count() != count ||
      visible.element_count() != batch * masks * keys || key.element_count() != batch * keys * heads * size ||
      value.element_count() != key.element_count() || value.element_type() != key.element_type() ||
      (!is_half && key.element_type() != ffi::F32))
    return wrong();
  const Attention arrays{query.typed_data(), key.untyped_data(), value.untyped_data(), static_cast<uint8_t*>(visible.untyped_data()),
                         output->typed_data(), int(batch), int(queries), int(keys), int(heads), int(size), int(masks), heads_first, is_half};
  const Helpers helpers = helpers_of(pool);
  attention(&arrays, &helpers);
  return ffi::Error::Success();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_attention, RunAttention,
                              ffi::Ffi::Bind()
                                  .Ctx<ffi::ThreadPool>()
                                  .Arg<Numbers>()
                                  .Arg<ffi::AnyBuffer>()
                                  .Arg<ffi::AnyBuffer>()
                                  .Arg<ffi::Buffer<ffi::PRED>>()
                                  .Ret<Numbers>()
                                  .Attr<bool>("heads_first"));
