// A device for torch (PrivateUse1) in host memory. It counts its bytes, refuses operations that mix devices, and runs
// the CPU's kernels. __init__.py builds and loads it.
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/convolution_backward.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <atomic>
#include <cstring>

extern "C" {
std::atomic<int64_t> allocated_bytes, peak_bytes;
}

namespace {

using at::IntArrayRef;
using at::Tensor;
using std::optional;

constexpr auto TYPE = c10::DeviceType::PrivateUse1;
constexpr size_t HEAD = 64;  // bytes before the data, which hold its size
const c10::Device DEVICE(TYPE, 0);
const c10::DispatchKeySet KEYS(c10::DispatchKey::PrivateUse1);

struct Allocator : c10::Allocator {
  static void release(void* memory) {
    allocated_bytes -= *static_cast<int64_t*>(memory);
    free(memory);
  }
  c10::DataPtr allocate(size_t nbytes) override {
    auto* memory = static_cast<char*>(aligned_alloc(HEAD, (nbytes + 2 * HEAD - 1) / HEAD * HEAD));
    TORCH_CHECK(memory, "the mock GPU cannot allocate ", nbytes, " bytes");
    *reinterpret_cast<int64_t*>(memory) = nbytes;
    int64_t now = allocated_bytes += nbytes, peak = peak_bytes;
    while (now > peak && !peak_bytes.compare_exchange_weak(peak, now)) {
    }
    return {memory + HEAD, memory, release, DEVICE};
  }
  void copy_data(void* to, const void* from, size_t nbytes) const override { memcpy(to, from, nbytes); }
} allocator;

void resize_storage(const c10::Storage& storage, size_t nbytes) {
  auto data = allocator.allocate(nbytes);
  if (storage.data()) memcpy(data.get(), storage.data(), std::min(nbytes, storage.nbytes()));
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(nbytes);
}

struct Hooks : at::PrivateUse1HooksInterface {
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  c10::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t nbytes) const override {
    resize_storage(storage, nbytes);
  }
};

struct Guard : c10::impl::DeviceGuardImplInterface {  // torch 2.9 forbids to derive from NoOpDeviceGuardImpl
  c10::DeviceType type() const override { return TYPE; }
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
  void setDevice(c10::Device) const override {}
  void uncheckedSetDevice(c10::Device) const noexcept override {}
  c10::Stream getNewStream(c10::Device device, int) const override { return getStream(device); }
  bool queryStream(const c10::Stream&) const override { return true; }
  void synchronizeStream(const c10::Stream&) const override {}
  c10::Device getDevice() const override { return DEVICE; }
  c10::Device exchangeDevice(c10::Device) const override { return DEVICE; }
  c10::Stream getStream(c10::Device) const noexcept override { return c10::Stream(c10::Stream::DEFAULT, DEVICE); }
  c10::Stream getDefaultStream(c10::Device device) const override { return getStream(device); }
  c10::Stream exchangeStream(c10::Stream stream) const noexcept override { return stream; }
  void record(void**, const c10::Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
};

// Returns a tensor of the CPU in the same memory.
Tensor on_host(const Tensor& tensor) {
  if (!tensor.defined() || tensor.device().type() != TYPE) return tensor;
  if (!tensor.numel()) return at::detail::empty_cpu(tensor.sizes(), tensor.scalar_type());
  auto keep_alive = [storage = tensor.storage()](void*) {};
  auto view = at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), keep_alive, tensor.dtype());
  auto* storage = view.storage().unsafeGetStorageImpl();  // some kernels enlarge their output for a while
  storage->set_allocator(c10::GetCPUAllocator());
  storage->set_resizable(true);
  return view;
}

Tensor empty(IntArrayRef sizes, optional<at::ScalarType> dtype, optional<at::Layout>, optional<at::Device>,
             optional<bool>, optional<at::MemoryFormat> format) {
  return at::detail::empty_generic(sizes, &allocator, KEYS, c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(IntArrayRef sizes, IntArrayRef strides, optional<at::ScalarType> dtype, optional<at::Layout>,
                     optional<at::Device>, optional<bool>) {
  return at::detail::empty_strided_generic(sizes, strides, &allocator, KEYS, c10::dtype_or_default(dtype));
}

const Tensor& resize(const Tensor& tensor, IntArrayRef sizes, optional<at::MemoryFormat>) {
  tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  size_t nbytes = (tensor.numel() + tensor.storage_offset()) * tensor.itemsize();
  if (nbytes > tensor.storage().nbytes()) resize_storage(tensor.storage(), nbytes);
  return tensor;
}

Tensor copy_from(const Tensor& from, const Tensor& to, bool) {
  on_host(to).copy_(on_host(from));
  return to;
}

Tensor to_device(const Tensor& result) {
  if (!result.defined()) return result;
  return copy_from(result,
                   result.is_non_overlapping_and_dense()
                       ? empty_strided(result.sizes(), result.strides(), result.scalar_type(), {}, {}, {})
                       : empty(result.sizes(), result.scalar_type(), {}, {}, {}, {}),
                   false);
}

// torch sends the convolutions of other devices to these two operations, which the CPU lacks.
Tensor convolution(const Tensor& input, const Tensor& weight, const optional<Tensor>& bias, IntArrayRef stride,
                   IntArrayRef padding, IntArrayRef dilation, bool transposed, IntArrayRef extra, int64_t groups) {
  return to_device(at::convolution(on_host(input), on_host(weight), on_host(bias.value_or(Tensor())), stride, padding,
                                   dilation, transposed, extra, groups));
}

std::tuple<Tensor, Tensor, Tensor> convolution_backward(const Tensor& gradient, const Tensor& input,
                                                        const Tensor& weight, IntArrayRef stride, IntArrayRef padding,
                                                        IntArrayRef dilation, bool transposed, IntArrayRef extra,
                                                        int64_t groups, std::array<bool, 3> needed) {
  auto [of_input, of_weight, of_bias] =
      at::convolution_backward(on_host(gradient), on_host(input), on_host(weight), IntArrayRef(gradient.size(1)),
                               stride, padding, dilation, transposed, extra, groups, needed);
  return {to_device(of_input), to_device(of_weight), to_device(of_bias)};
}

void run_on_cpu(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

// Runs any operation on the CPU's views of its arguments, and copies new results to the device.
void fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& arguments = op.schema().arguments();
  size_t first = stack->size() - arguments.size();
  std::vector<std::pair<Tensor, Tensor>> views;
  auto to_host = [&](const Tensor& tensor, bool may_be_on_host) {
    if (!tensor.defined()) return tensor;
    TORCH_CHECK(may_be_on_host || !tensor.is_cpu(), "Expected all tensors to be on the same device, but found ",
                DEVICE, " and cpu in ", op.schema().name());
    return views.emplace_back(tensor, on_host(tensor)).second;
  };
  for (size_t index = 0; index < arguments.size(); index++) {
    c10::IValue& value = (*stack)[first + index];
    if (value.isTensor()) {  // as on a GPU, a scalar that is only read may be on the host
      const Tensor& tensor = value.toTensor();
      value = to_host(tensor, tensor.defined() && !tensor.dim() && !arguments[index].alias_info());
    } else if (value.isTensorList()) {
      c10::List<Tensor> list;
      for (auto& tensor : value.toTensorVector()) list.push_back(to_host(tensor, false));
      value = list;
    } else if (value.isOptionalTensorList()) {  // and so may indices
      c10::List<optional<Tensor>> list;
      for (auto& tensor : value.toOptionalTensorVector()) list.push_back(tensor ? to_host(*tensor, true) : tensor);
      value = list;
    } else if (value.isDevice()) {
      value = c10::Device("cpu");
    }
  }
  run_on_cpu(op, stack);
  for (auto& [tensor, view] : views) {
    bool has_moved = view.numel() && view.data_ptr() != tensor.data_ptr();
    if (has_moved || tensor.sizes() != view.sizes()) on_host(resize(tensor, view.sizes(), {})).copy_(view);
  }
  auto restored = [&](const Tensor& result) {
    for (auto& [tensor, view] : views) {
      if (view.is_same(result)) return tensor;
    }
    return to_device(result);
  };
  for (size_t index = first; index < stack->size(); index++) {
    c10::IValue& value = (*stack)[index];
    if (value.isTensor()) {
      value = restored(value.toTensor());
    } else if (value.isTensorList()) {
      c10::List<Tensor> list;
      for (auto& tensor : value.toTensorVector()) list.push_back(restored(tensor));
      value = list;
    }
  }
}

}  // namespace

C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

TORCH_LIBRARY(mock_gpu, library) {
  c10::SetAllocator(TYPE, &allocator);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  library.def("on_host(Tensor tensor) -> Tensor", on_host);
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&fallback>());
}

TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, library) { library.fallback(torch::CppFunction::makeFallthrough()); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("resize_", resize);
  library.impl("_copy_from", copy_from);
  library.impl("convolution_overrideable", convolution);
  library.impl("convolution_backward_overrideable", convolution_backward);
  for (auto name : {"view", "as_strided", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "is_set_to",
                    "set_.source_Storage", "set_.source_Tensor", "set_.source_Storage_storage_offset"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&run_on_cpu>());  // these touch no data
  }
}
