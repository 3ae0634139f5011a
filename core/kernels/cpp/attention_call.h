// XLA's FFI handler of attention; a part of calls.cpp, which is compiled as one file since XLA's headers take long.

static ffi::Error attention_misfit() { return ffi::Error::InvalidArgument("the arrays of attention do not fit each other"); }

static ffi::Error RunMaskedAttention(ffi::ThreadPool& pool, Numbers query, ffi::AnyBuffer key, ffi::AnyBuffer value,
                                     ffi::Buffer<ffi::PRED> visible, Result output, bool heads_first) {
  const auto sizes = query.dimensions();
  const size_t rank = sizes.size(), count = query.element_count();
  if (rank < 3 || visible.dimensions().size() != rank - 1 || !count || count >= 1 << 30) return attention_misfit();
  const size_t queries = sizes[rank - 3], heads = sizes[rank - 2], size = sizes[rank - 1], batch = count / (queries * heads * size);
  const size_t masks = visible.dimensions()[rank - 3], keys = visible.dimensions()[rank - 2];
  const bool is_half = key.element_type() == ffi::BF16;
  if ((size != 64 && size != 128) || (masks != 1 && masks != queries) || keys >= 1 << 30 || output->element_count() != count ||
      visible.element_count() != batch * masks * keys || key.element_count() != batch * keys * heads * size ||
      value.element_count() != key.element_count() || value.element_type() != key.element_type() ||
      (!is_half && key.element_type() != ffi::F32))
    return attention_misfit();
  const Attention arrays{query.typed_data(), key.untyped_data(), value.untyped_data(), static_cast<uint8_t*>(visible.untyped_data()),
                         output->typed_data(), int(batch), int(queries), int(keys), int(heads), int(size), int(masks), heads_first, is_half,
                         nullptr};
  const Helpers helpers = helpers_of(pool);
  attention(&arrays, &helpers);
  return ffi::Error::Success();
}

// Finds the matrices in an array whose last axis has their columns, whose axis `row_axis` has their rows, and whose other axes
// count heads.  False unless each axis has its size in `a`, `rows` and `columns`, or is broadcast from size 1.
template <typename Element, typename Buffer>
static bool locate(const Buffer& array, int row_axis, int rows, int columns, const GeneralAttention& a, Matrices<Element>* matrices) {
  const auto sizes = array.dimensions();
  const int last = a.head_axes + 1;
  if (int(sizes.size()) != last + 1) return false;
  matrices->data = static_cast<Element*>(array.untyped_data());
  size_t stride = 1;
  for (int axis = last; axis >= 0; stride *= sizes[axis--]) {
    const int head_axis = axis - (axis > row_axis);
    const int expected = axis == last ? columns : axis == row_axis ? rows : a.head_shape[head_axis];
    if (sizes[axis] != expected && sizes[axis] != 1) return false;
    size_t& to = axis == last ? matrices->column_stride : axis == row_axis ? matrices->row_stride : matrices->head_strides[head_axis];
    to = sizes[axis] == 1 ? 0 : stride;
  }
  return true;
}

// Finds the operands of relative positions, which lie as queries and keys do.  The middle one of the keys is that of distance 0.
static bool locate_distances(const Numbers& queries, const Numbers& keys, int query_axis, int key_axis, GeneralAttention* a) {
  if (int(keys.dimensions().size()) != a->head_axes + 2) return false;
  const int64_t rows = keys.dimensions()[key_axis], middle = rows / 2;
  const bool fits = rows % 2 && rows < 1 << 30 && middle >= std::max(a->queries, a->keys) - 1 &&
                    locate(queries, query_axis, a->queries, a->size, *a, &a->distance_query) && a->distance_query.column_stride &&
                    locate(keys, key_axis, int(rows), a->size, *a, &a->distance_key) && a->distance_key.column_stride;
  if (fits) a->distance_key.data += (middle - (a->queries - 1)) * a->distance_key.row_stride;
  return fits;
}

// `terms` are the scale, the bias and the fill, and with relative positions their queries and keys.  The attributes tell, counted
// from the end, which axis of queries (and outputs), keys and values runs along the sequence.
static ffi::Error RunGeneralAttention(ffi::ThreadPool& pool, Numbers query, ffi::AnyBuffer key, ffi::AnyBuffer value,
                                      ffi::Buffer<ffi::PRED> visible, ffi::RemainingArgs terms, Result output, ffi::Dictionary options) {
  const auto sizes = output->dimensions();
  const int rank = int(sizes.size());
  const auto read_axis = [&](const char* name) {
    const auto axis = options.get<int32_t>(name);
    return axis.has_value() && -rank <= *axis && *axis < -1 ? rank + *axis : -1;
  };
  const int query_axis = read_axis("query_axis"), key_axis = read_axis("key_axis"), value_axis = read_axis("value_axis");
  const auto is_shifted = options.get<bool>("is_shifted");
  if (std::min({query_axis, key_axis, value_axis}) < 0 || !is_shifted.has_value() || rank > kMaxHeadAxes + 2 ||
      (terms.size() != 3 && terms.size() != 5) ||
      int(key.dimensions().size()) != rank || key.element_type() != ffi::F32 || value.element_type() != ffi::F32)
    return attention_misfit();
  if (!output->element_count()) return ffi::Error::Success();
  const int64_t keys = key.dimensions()[key_axis], size = key.dimensions().back();
  if (output->element_count() >= size_t(1) << 31 || keys < 1 || keys >= 1 << 30 || size >= 1 << 30 ||
      std::min(size, sizes.back()) < kMinHeadSize)
    return attention_misfit();

  GeneralAttention a{};
  a.queries = int(sizes[query_axis]), a.keys = int(keys), a.size = int(size), a.value_size = int(sizes.back());
  a.is_shifted = *is_shifted;
  for (int axis = 0; axis < rank - 1; ++axis)
    if (axis != query_axis) a.head_shape[a.head_axes++] = int(sizes[axis]);
  bool fits = locate(query, query_axis, a.queries, a.size, a, &a.query) && a.query.column_stride &&
              locate(key, key_axis, a.keys, a.size, a, &a.key) &&
              locate(value, value_axis, a.keys, a.value_size, a, &a.value) && a.value.column_stride &&
              locate(*output, query_axis, a.queries, a.value_size, a, &a.output) &&
              locate(visible, rank - 2, a.queries, a.keys, a, &a.visible);
  Matrices<const float>* const places[] = {&a.scale, &a.bias, &a.fill};
  for (int i = 0; fits && i < 3; ++i) {
    const auto term = terms.get<Numbers>(i);
    fits = term.has_value() && locate(*term, rank - 2, a.queries, a.keys, a, places[i]);
  }
  if (fits && terms.size() == 5) {
    const auto queries = terms.get<Numbers>(3), keys = terms.get<Numbers>(4);
    fits = queries.has_value() && keys.has_value() && locate_distances(*queries, *keys, query_axis, key_axis, &a);
  }
  if (!fits || a.scale.column_stride) return attention_misfit();
  Attention arrays{};
  arrays.general = &a;
  const Helpers helpers = helpers_of(pool);
  attention(&arrays, &helpers);
  return ffi::Error::Success();
}

// A call with a mask alone is an `Attention`; one with further terms of the scores is a `GeneralAttention`.
static ffi::Error RunAttention(ffi::ThreadPool pool, Numbers query, ffi::AnyBuffer key, ffi::AnyBuffer value,
                               ffi::Buffer<ffi::PRED> visible, ffi::RemainingArgs terms, Result output, ffi::Dictionary options) {
  if (!terms.empty()) return RunGeneralAttention(pool, query, key, value, visible, terms, output, options);
  const auto heads_first = options.get<bool>("heads_first");
  return heads_first.has_value() ? RunMaskedAttention(pool, query, key, value, visible, output, *heads_first) : attention_misfit();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_attention, RunAttention,
                              ffi::Ffi::Bind()
                                  .Ctx<ffi::ThreadPool>()
                                  .Arg<Numbers>()
                                  .Arg<ffi::AnyBuffer>()
                                  .Arg<ffi::AnyBuffer>()
                                  .Arg<ffi::Buffer<ffi::PRED>>()
                                  .RemainingArgs()
                                  .Ret<Numbers>()
                                  .Attrs());
