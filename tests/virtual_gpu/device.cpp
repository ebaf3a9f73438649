// A `cuda` device and an NCCL backend that take the place of torch's own. See __init__.py.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/CachingHostAllocator.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/native/transformers/attention.h>
#include <c10/core/CPUAllocator.h>
#include <pybind11/chrono.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/csrc/utils/pybind.h>
#include <torch/library.h>
using namespace c10;
using namespace c10d;
using at::Tensor;
using std::string;
using Tensors = std::vector<Tensor>;
#define LOCK std::lock_guard<std::recursive_mutex> held(lock)
static auto& lock = *new std::recursive_mutex;
static py::handle python;  // the module that has note() and connect()
static bool started = false;
static int count_gpus() {  // at each call, since a fork may see other GPUs than its parent
  string visible = getenv("CUDA_VISIBLE_DEVICES") ?: "0,1,2,3";
  return started && isdigit(visible[0]) ? 1 + std::ranges::count(visible, ',') : 0;
}
static bool is_foreign(int index) {  // neither the worker's GPU nor the spare one, of several that are visible
  const char* own = getenv("HF_DECENTRAL_GPU") ? "0" : getenv("LOCAL_RANK");
  string name = std::to_string(index);
  return own && name != own && name != (getenv("VIRTUAL_GPU_SPARE") ?: "") && count_gpus() != 1;
}
static void note(const char* kind, const string& what) {
  if (python) {
    py::gil_scoped_acquire gil;
    py::error_scope keep;
    if (python) python.attr("note")(kind, what);
  }
}

// ---- streams: each has a vector clock of the work that it has waited for ----
using Clock = std::array<int64_t, 65>;  // the default stream, and torch's pools of 32 with low and high priority
static Clock clocks[65], host;
static thread_local int device_now = 0, stream_now = 0;
static void join(Clock& a, const Clock& b) {
  LOCK;
  for (int s = 0; s < 65; s++) a[s] = std::max(a[s], b[s]);
}
static void host_waits(const Clock& c, const string& why) {
  join(host, c);
  note("sync", why);
}
static int pool_stream(bool high = false) {
  static std::atomic<int> next[2];
  return 1 + 32 * high + next[high]++ % 32;
}

// ---- memory ----
struct Access {
  int64_t from, to, tick;
  int stream;
  bool writes;
  string op;
};
static int64_t live = 0, peak = 0;
struct Block {
  Storage memory;
  int stream = stream_now;
  std::set<int> recorded;
  std::vector<Access> seen;
  int64_t size() { return (memory.nbytes() + 511) / 512 * 512; }
};
static auto* freed = new std::vector<Access>[65];  // by stream: accesses to memory that it may hand out again
static void release(void* context) {
  LOCK;
  std::unique_ptr<Block> b((Block*)context);
  live -= b->size();
  Clock safe = clocks[b->stream];
  for (int s : b->recorded) join(safe, clocks[s]);
  for (auto& a : b->seen)
    if (a.tick > safe[a.stream]) freed[b->stream].push_back(a);
}
static DataPtr on_gpu(Storage memory, int index) {
  LOCK;
  auto* b = new Block{memory};
  peak = std::max(peak, live += b->size());
  return {memory.mutable_data(), b, release, Device(kCUDA, index)};
}
static Block* block_of(const DataPtr& p) { return p.cast_context<Block>(release); }
struct Memory : Allocator {
  DataPtr allocate(size_t n) override { return on_gpu(Storage({}, n, GetCPUAllocator()), device_now); }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(to, from, n); }
} static memory;
static auto& pinned_starts = *new std::set<const void*>;
struct Pinned : Memory {
  DataPtr allocate(size_t n) override {
    LOCK;
    void* p = aligned_alloc(64, n / 64 * 64 + 64);
    pinned_starts.insert(p);
    return {p, p,
            [](void* p) {
              LOCK;
              pinned_starts.erase(p);
              free(p);
            },
            kCPU};
  }
} static pinned;

using Uses = std::vector<std::pair<Tensor, bool>>;  // tensors, and whether they are written
static void launch(const string& op, const Uses& uses, int s) {
  string other, late;
  {
    LOCK;
    join(clocks[s], host);
    int64_t tick = ++clocks[s][s];
    for (auto& a : std::exchange(freed[s], {}))
      if (a.tick > clocks[s][a.stream]) late = a.op;
    for (auto& [t, writes] : uses)
      if (Block* b = t.numel() ? block_of(t.storage().data_ptr()) : nullptr) {
        int64_t from = t.storage_offset() * t.itemsize(), to = from + t.itemsize();
        bool w = writes;
        for (int d = 0; d < t.dim(); d++) to += (t.size(d) - 1) * t.stride(d) * t.itemsize();
        for (auto& a : b->seen)
          if (a.from < to && from < a.to && (w || a.writes) && a.tick > clocks[s][a.stream]) other = a.op;
        std::erase_if(b->seen, [&](auto& a) {
          return a.tick <= host[a.stream] ||
                 (from <= a.from && a.to <= to && (w || (!a.writes && a.stream == s)));
        });
        b->seen.push_back({from, to, tick, s, w, op});
      }
  }
  if (!other.empty()) note("race", op + " against " + other);
  if (!late.empty()) note("reuse", op + " against " + late);
}

struct Event_ {
  Clock clock;
  std::chrono::steady_clock::time_point time;
};
struct Guard : impl::DeviceGuardImplInterface {
  static Stream make(Device d, int id) {
    return Stream(Stream::UNSAFE, Device(kCUDA, d.has_index() ? d.index() : device_now), id);
  }
  DeviceType type() const override { return kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return count_gpus(); }
  Device getDevice() const override { return Device(kCUDA, device_now); }
  Device exchangeDevice(Device d) const override {
    auto old = getDevice();
    setDevice(d);
    return old;
  }
  void setDevice(Device d) const override {
    TORCH_CHECK(d.index() < count_gpus(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(d);
  }
  void uncheckedSetDevice(Device d) const noexcept override {
    if (d.has_index()) device_now = d.index();
  }
  Stream getStream(Device d) const override { return make(d, stream_now); }
  Stream getDefaultStream(Device d) const override { return make(d, 0); }
  Stream getNewStream(Device d, int priority) const override { return make(d, pool_stream(priority < 0)); }
  Stream getStreamFromGlobalPool(Device d, bool high) const override { return make(d, pool_stream(high)); }
  Stream exchangeStream(Stream s) const override {
    return make(s.device(), std::exchange(stream_now, s.id()));
  }
  void record(void** e, const Stream& s, DeviceIndex, EventFlag) const override {
    LOCK;
    if (!*e) *e = new Event_;
    *(Event_*)*e = {clocks[s.id()], std::chrono::steady_clock::now()};
  }
  void destroyEvent(void* e, DeviceIndex) const noexcept override { delete (Event_*)e; }
  void block(void* e, const Stream& s) const override {
    if (e) join(clocks[s.id()], ((Event_*)e)->clock);
  }
  bool queryEvent(void*) const override { return true; }
  bool queryStream(const Stream&) const override { return true; }
  void synchronizeEvent(void* e) const override {
    if (e) host_waits(((Event_*)e)->clock, "Event.synchronize");
  }
  void synchronizeStream(const Stream& s) const override { host_waits(clocks[s.id()], "Stream.synchronize"); }
  void synchronizeDevice(DeviceIndex) const override {
    for (auto& c : clocks) join(host, c);
    note("sync", "synchronize");
  }
  void recordDataPtrOnStream(const DataPtr& p, const Stream& s) const override {
    LOCK;
    if (auto* b = block_of(p)) b->recorded.insert(s.id());
  }
  double elapsedTime(void* a, void* b, DeviceIndex) const override {
    return (((Event_*)b)->time - ((Event_*)a)->time).count() / 1e6;
  }
} static guard;

struct Random : GeneratorImpl {  // a seed and an offset, as CUDA's
  uint64_t state[2] = {default_rng_seed_val, 0};
  Random(int i) : GeneratorImpl(Device(kCUDA, i < 0 ? device_now : i), DispatchKeySet(DispatchKey::CUDA)) {}
  void set_current_seed(uint64_t s) override {
    state[0] = s;
    state[1] = 0;
  }
  void set_offset(uint64_t o) override { state[1] = o; }
  uint64_t get_offset() const override { return state[1]; }
  uint64_t current_seed() const override { return state[0]; }
  uint64_t seed() override {
    set_current_seed(c10::detail::getNonDeterministicRandom(true));
    return state[0];
  }
  void set_state(const TensorImpl& t) override {
    at::detail::check_rng_state(t);
    TORCH_CHECK(t.numel() == 16, "RNG state is wrong size");
    memcpy(state, t.data(), 16);
  }
  intrusive_ptr<TensorImpl> get_state() const override {
    return at::from_blob((void*)state, {16}, kByte).clone().getIntrusivePtr();
  }
  Random* clone_impl() const override {
    auto* r = new Random(device_.index());
    memcpy(r->state, state, 16);
    return r;
  }
};
namespace at {
struct VirtualHooks : CUDAHooksInterface {
  VirtualHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return count_gpus(); }
  bool hasCUDA() const override { return count_gpus(); }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return count_gpus(); }
  DeviceIndex getCurrentDevice() const override { return device_now; }
  bool isPinnedPtr(const void* p) const override {
    LOCK;
    return pinned_starts.count(p);
  }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned; }
  Generator getNewGenerator(DeviceIndex i) const override { return make_generator<Random>(i); }
  const Generator& getDefaultGenerator(DeviceIndex i) const override {
    LOCK;
    static auto& all = *new std::map<int, Generator>;
    return all.try_emplace(i < 0 ? device_now : i, getNewGenerator(i)).first->second;
  }
};
C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, REGISTRY_PREFERRED, VirtualHooks)
}  // namespace at
struct HostTimer : c10d::Timer {  // DDP's own timer records CUDA events
  std::optional<int64_t> measureDifference(Event, Event) override { return {}; }
};

// ---- kernels: the CPU's, on CPU tensors that share the memory ----
static Tensor like(const Tensor& t, Storage s) {
  auto r = at::detail::make_tensor<TensorImpl>(
      Storage(s), DispatchKeySet(s.device().is_cpu() ? DispatchKey::CPU : DispatchKey::CUDA), t.dtype());
  r.unsafeGetTensorImpl()->set_sizes_and_strides(t.sizes(), t.strides(), t.storage_offset());
  return r;
}
static Storage cpu_storage(const Tensor& t) {
  return Storage({}, t.storage().nbytes(), DataPtr(t.storage().mutable_data(), kCPU), GetCPUAllocator(),
                 true);
}
static IValue each(const IValue& v, const std::function<Tensor(const Tensor&)>& f) {
  if (v.isTensor()) return v.toTensor().defined() ? f(v.toTensor()) : v;
  if (!v.isTensorList() && !v.isOptionalTensorList()) return v;
  auto list = v.toList().copy();
  for (size_t k = 0; k < list.size(); k++) list.set(k, each(list.get(k), f));
  return list;
}
static bool among(const string& name, std::string_view names) {
  return names.find(" " + name + " ") != string::npos;
}
static bool same_layout(const Tensor& a, const Tensor& b) {
  if (a.sizes() != b.sizes()) return false;
  for (int64_t k = 0; k < a.dim(); k++)
    if (a.size(k) != 1 && a.stride(k) != b.stride(k)) return false;
  return true;
}
static void direct(const OperatorHandle& op, Stack* stack) {
  op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
}
static void kernel(const OperatorHandle& op, Stack* stack) {
  auto& schema = op.schema();
  auto& formal = schema.arguments();
  string name = schema.name().substr(6), type;
  IValue* args = &*(stack->end() - formal.size());
  bool copies = among(name, " copy_ _foreach_copy_ "), indexes = among(name, " index _index_put_impl_ "),
       waits = false;
  std::optional<Device> device;
  std::map<StorageImpl*, Storage> storages;
  std::vector<std::pair<Tensor, Tensor>> twins;
  Uses uses;
  for (size_t k = 0; k < formal.size(); k++) {
    if (args[k].isDevice() && args[k].toDevice().is_cuda()) {
      device = Guard::make(args[k].toDevice(), 0).device();
      args[k] = Device(kCPU);
    }
    each(args[k], [&](auto& t) {
      if (t.is_cuda() && !device) device = t.device();
      return t;
    });
  }
  if (!device) return direct(op, stack);  // a CUDA generator for a CPU tensor, which the CPU kernel refuses
  DeviceGuard selected(*device);
  size_t kernels = 1;  // a foreach operation on tensors that do not match is a loop
  if (name.starts_with("_foreach_"))
    for (size_t k = 0; k < formal.size(); k++)
      if (args[k].isTensorList()) {
        auto a = args[0].isTensorList() ? args[0].toTensorVector() : Tensors(), b = args[k].toTensorVector();
        for (size_t j = 0; j < std::min(a.size(), b.size()); j++)
          if (!same_layout(a[j], b[j]) || !b[j].is_non_overlapping_and_dense() ||
              b[j].dtype() != (copies ? b : a)[0].dtype())
            kernels = a.size();
      }
  for (size_t k = 0; k < formal.size(); k++) {
    bool writes = formal[k].alias_info() && formal[k].alias_info()->isWrite();
    if (formal[k].name() == "generator") {
      auto g = args[k].isNone() ? at::detail::getCUDAHooks().getDefaultGenerator(device->index())
                                : args[k].toGenerator();
      TORCH_CHECK(g.device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
      auto* state = ((Random*)g.unsafeGetGeneratorImpl())->state;
      args[k] = at::detail::createCPUGenerator(std::hash<string>()(str(state[0], " ", state[1] += 4)));
    }
    args[k] = each(args[k], [&](const Tensor& t) -> Tensor {
      bool index = indexes && formal[k].name() == "indices";
      waits |= index && (t.is_cpu() || t.scalar_type() == kBool);
      if (copies && t.is_cpu() && t.numel()) waits |= !args[2].toBool() || (writes && !t.is_pinned());
      TORCH_CHECK(t.device() == *device || copies || (t.is_cpu() && (index || (!t.dim() && !writes))),
                  "Expected all tensors to be on the same device, but found at least two devices, ", *device,
                  " and ", t.device(), "! (", name, ")");
      if (!t.is_cuda()) return t;
      if (type.empty()) type = toString(t.scalar_type());
      uses.emplace_back(t, writes);
      for (auto& [gpu, cpu] : twins)
        if (gpu.is_same(t)) return cpu;
      return twins
          .emplace_back(
              t,
              like(t, storages.try_emplace(t.storage().unsafeGetStorageImpl(), cpu_storage(t)).first->second))
          .second;
    });
  }
  TORCH_CHECK(!among(name, " mm bmm addmm baddbmm addmv dot ") || !among(type, " Char Byte Short Int Long "),
              name, "_cuda not implemented for ", type);
  if (among(name, " _softmax _log_softmax ") && args[2].toBool()) {
    args[0] = args[0].toTensor().to(kFloat);
    args[2] = false;
  }  // half to float
  if (name.ends_with("softmax_backward_data")) args[3] = args[0].toTensor().scalar_type();
  {
    impl::ExcludeDispatchKeyGuard plain(autocast_dispatch_keyset);
    direct(op, stack);
  }
  for (auto& [gpu, cpu] : twins) {  // an out= tensor may have been resized
    if (gpu.storage().data() != cpu.storage().data()) {
      gpu.storage().set_data_ptr_noswap(on_gpu(cpu.storage(), device->index()));
      gpu.storage().set_nbytes(cpu.storage().nbytes());
    }
    if (gpu.sizes() != cpu.sizes() || gpu.strides() != cpu.strides())
      gpu.unsafeGetTensorImpl()->set_sizes_and_strides(cpu.sizes(), cpu.strides(), cpu.storage_offset());
  }
  if (name != "copy_" || stack->back().toTensor().is_same(twins[0].second))
    for (auto r = stack->end() - schema.returns().size(); r != stack->end(); r++)
      *r = each(*r, [&](const Tensor& t) -> Tensor {
        for (auto& [gpu, cpu] : twins)
          if (t.is_same(cpu)) return gpu;
        for (auto& [gpu, cpu] : twins)
          if (t.is_alias_of(cpu)) return like(t, gpu.storage());
        return uses
            .emplace_back(like(t, Storage({}, t.storage().nbytes(), on_gpu(t.storage(), device->index()),
                                          &memory, true)),
                          true)
            .first;
      });
  if (name.starts_with("empty") || std::ranges::none_of(uses, [](auto& use) { return use.first.numel(); }))
    return;
  launch(name, uses, stream_now);
  while (kernels--) {
    if (is_foreign(device->index())) note("foreign", device->str());
    note("kernel", name + " " + type);
  }
  if (waits || among(name,
                     " _local_scalar_dense equal nonzero masked_select _unique2 unique_dim "
                     "unique_consecutive bincount repeat_interleave _linalg_eigh _linalg_svd "))
    host_waits(clocks[stream_now], name);
}

// ---- NCCL ----
struct Done : Work {
  Tensors outputs, kept;
  Clock clock;
  int stream;
  ~Done() {
    for (auto& t : kept) guard.recordDataPtrOnStream(t.storage().data_ptr(), Guard::make(t.device(), stream));
  }
  bool isCompleted() override { return true; }
  Tensors result() override { return outputs; }
  bool wait(std::chrono::milliseconds limit) override {
    join(clocks[stream_now], clock);
    kept.clear();
    if (limit.count()) host_waits(clock, "Work.wait(timeout)");
    return true;
  }
  intrusive_ptr<ivalue::Future> getFuture() override {
    auto future = make_intrusive<ivalue::Future>(ListType::create(TensorType::get()),
                                                 std::vector<Device>{outputs[0].device()});
    // In torch 2.15 the calling stream waits, and completes the future. In other releases NCCL's stream does.
    bool blocks = string(getenv("VIRTUAL_GPU_NCCL") ?: "2.15") == "2.15";
    if (blocks && stream_now == 0 && stream != 0) note("stall", "get_future");
    if (blocks) wait(kNoTimeout);
    StreamGuard on(Guard::make(outputs[0].device(), blocks ? stream_now : stream));
    future->markCompleted(outputs);
    return future;
  }
};
struct Nccl : c10d::Backend {
  using W = intrusive_ptr<Work>;
  using Ts = Tensors&;
  using Sizes = std::vector<int64_t>&;
  intrusive_ptr<Store> store;
  std::chrono::milliseconds timeout;
  std::map<int, intrusive_ptr<Backend>> comms;
  int stream = pool_stream();
  bool batching = false;
  Tensors batch_in, batch_out;
  std::vector<W> batch;
  Nccl(intrusive_ptr<Store> s, int rank, int size, std::chrono::milliseconds t)
      : Backend(rank, size), store(s), timeout(t) {}
  const string getBackendName() const override { return "nccl"; }
  void setTimeout(std::chrono::milliseconds t) override { timeout = t; }
  intrusive_ptr<Options> getBackendOptions() override { return make_intrusive<Options>("nccl", timeout); }
  void setSequenceNumberForGroup() override {}
  uint64_t getSequenceNumberForGroup() override { return 0; }
  bool supportsCoalescing() const override { return true; }
  Backend& comm(int index) {  // one for each GPU that this process uses, made on first use
    if (!comms.count(index)) {
      py::gil_scoped_acquire gil;
      comms[index] = python.attr("connect")(store, rank_, size_, timeout, index, comms.size())
                         .cast<intrusive_ptr<Backend>>();
    }
    return *comms[index];
  }
  static Tensors cpu(Tensors all) {
    for (auto& t : all) {
      TORCH_CHECK_VALUE(t.is_cuda() && t.is_contiguous(t.suggest_memory_format()),
                        "Tensors must be CUDA, dense and contiguous");
      TORCH_CHECK_TYPE(!among(toString(t.scalar_type()), " Short UInt16 UInt32 UInt64 "),
                       "Input tensor data type is not supported for NCCL process group: ", t.scalar_type());
      t = like(t, cpu_storage(t));
    }
    return all;
  }
  W done(const string& op, const Tensors& in, const Tensors& out, bool async) {
    auto work = make_intrusive<Done>();
    Uses uses;
    int s = work->stream = async ? stream : stream_now;
    for (auto& t : in) uses.emplace_back(t, false);
    for (auto& t : out) uses.emplace_back(t, true);
    for (auto& use : uses) work->kept.push_back(use.first);
    join(clocks[s], clocks[stream_now]);
    launch(op, uses, s);
    note("nccl", op);
    work->outputs = out;
    work->clock = clocks[s];
    return work;
  }
  template <class O, class F>
  W run(const string& op, const Tensors& in, const Tensors& out, O options, F call) {
    at::NoGradGuard plain;
    Tensors i = cpu(in), o = cpu(out);
    bool mean = false;
    Device device = (in.empty() ? out : in)[0].device();
    TORCH_CHECK((out.empty() || out[0].device() == device) && bound_device_id_.value_or(device) == device,
                "Tensor found on device ", device, ", another than the backend's");
    if constexpr (requires { options.reduceOp; }) {
      TORCH_CHECK_VALUE(options.reduceOp.op_ < ReduceOp::BAND || options.reduceOp.op_ > ReduceOp::BXOR,
                        "Cannot use a bitwise ReduceOp with NCCL");
      if ((mean = options.reduceOp.op_ == ReduceOp::AVG)) options.reduceOp = ReduceOp::SUM;
    }
    call(comm(device.index()), i, o, options)->wait();
    if (mean) o[0].div_(size_);
    return done(op, in, out, options.asyncOp);
  }
#define RUN(op, in, out, ...)                                          \
  {                                                                    \
    return run(#op, in, out, x, [&](Backend& c, Ts i, Ts o, auto& x) { \
      std::vector<Tensors> is(!i.empty(), i), os(!o.empty(), o);       \
      return c.op(__VA_ARGS__, x);                                     \
    });                                                                \
  }
  W allreduce(Ts t, const AllreduceOptions& x) override RUN(allreduce, t, t, o) W
      reduce(Ts t, const ReduceOptions& x) override RUN(reduce, t, t, o) W
      broadcast(Ts t, const BroadcastOptions& x) override RUN(broadcast, t, t, o) W
      allgather(std::vector<Tensors>& b, Ts a, const AllgatherOptions& x) override
      RUN(allgather, a, b[0], os, i) W gather(std::vector<Tensors>& b, Ts a, const GatherOptions& x) override
      RUN(gather, a, b.empty() ? Tensors() : b[0], os, i) W
      scatter(Ts b, std::vector<Tensors>& a, const ScatterOptions& x) override
      RUN(scatter, a.empty() ? Tensors() : a[0], b, o, is) W
      all_gather_single(Tensor& b, Tensor& a, const AllgatherOptions& x) override
      RUN(all_gather_single, {a}, {b}, o[0] = o[0].view(-1), i[0] = i[0].view(-1)) W
      all_gather_single_coalesced(Ts b, Ts a, const AllgatherOptions& x) override
      RUN(all_gather_single_coalesced, a, b, o, i) W
      reduce_scatter_single(Tensor& b, Tensor& a, const ReduceScatterOptions& x) override
      RUN(reduce_scatter_single, {a}, {b}, o[0], i[0]) W
      all_to_all_single(Tensor& b, Tensor& a, Sizes m, Sizes n, const AllToAllOptions& x) override
      RUN(all_to_all_single, {a}, {b}, o[0], i[0], m, n) W
      barrier(const BarrierOptions& x) override {  // the choice of the GPU is ProcessGroupNCCL's
    int index = !x.device_ids.empty()               ? x.device_ids[0]
                : bound_device_id_                  ? bound_device_id_->index()
                : !comms.empty()                    ? comms.begin()->first
                                                    : atoi(getenv("RANK") ?: "0") % count_gpus();
    comm(index).barrier()->wait();
    host_waits(clocks[stream_now], "barrier");
    return make_intrusive<Done>();
  }
  W post(Ts t, int peer, bool sends) {
    Tensors c = cpu(t);
    auto& via = comm(t[0].device().index());
    batch.push_back(sends ? via.send(c, peer, 0) : via.recv(c, peer, 0));
    (sends ? batch_in : batch_out).push_back(t[0]);
    guard.recordDataPtrOnStream(t[0].storage().data_ptr(), Guard::make(t[0].device(), stream));
    return batching ? W() : endCoalescing();
  }
  W send(Ts t, int peer, int) override { return post(t, peer, true); }
  W recv(Ts t, int peer, int) override { return post(t, peer, false); }
  void startCoalescing() override { batching = true; }
  W endCoalescing() override {
    batching = false;
    for (auto& work : std::exchange(batch, {})) work->wait();
    return done("send/recv", std::exchange(batch_in, {}), std::exchange(batch_out, {}), true);
  }
};

PYBIND11_MODULE(virtual_cuda, m) {
  py::class_<Nccl, c10d::Backend, intrusive_ptr<Nccl>>(m, "Nccl").def(
      py::init([](intrusive_ptr<Store> s, int rank, int size, py::object options, py::object device) {
        return make_intrusive<Nccl>(s, rank, size,
                                    options.attr("_timeout").cast<std::chrono::milliseconds>());
      }));
  m.def("memory", [](bool reset) {
    LOCK;
    return std::pair(live, std::exchange(peak, reset ? live : peak));
  });
  m.def("generator", [](int i) { return at::detail::getCUDAHooks().getDefaultGenerator(i); });
  m.def("resize", [](Storage s, size_t n) {
    DeviceGuard selected(s.device());
    auto p = memory.allocate(n);
    if (n && s.nbytes()) memcpy(p.get(), s.data(), std::min(n, s.nbytes()));
    s.set_data_ptr_noswap(std::move(p));
    s.set_nbytes(n);
  });
  m.def("stop", [] { python = {}; });
  m.def("start", [](py::handle module) {
    python = module;
    started = true;
    impl::registerDeviceGuard(kCUDA, &guard);
    SetAllocator(kCUDA, &memory);
    at::setHostAllocator(kCUDA, nullptr, 1);
    at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);
    TimerRegistry()->Register(kCUDA, [](Device) { return std::make_unique<HostTimer>(); }, REGISTRY_PREFERRED);
    struct : WarningHandler {
      void process(const Warning&) override {}
    } silence;
    WarningUtils::WarningHandlerGuard quiet(&silence);  // torch warns when a kernel is replaced
    auto* library = new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
    auto* fsdp = new torch::Library(torch::Library::IMPL, "fsdp", DispatchKey::CUDA, __FILE__, __LINE__);
    library->impl("record_stream",
                  [](Tensor& t, Stream s) { guard.recordDataPtrOnStream(t.storage().data_ptr(), s); });
    library->impl("native_dropout",
                  [](const Tensor& x, double p, std::optional<bool>) {  // from the GPU's generator
                    auto mask = at::empty_like(x, kBool).bernoulli_(1 - p);
                    return std::tuple(at::native_dropout_backward(x, mask, p < 1 ? 1 / (1 - p) : 0), mask);
                  });
    for (auto& id : Dispatcher::singleton().getAllOpNames()) {
      auto op = Dispatcher::singleton().findSchema(id);
      if (!op || !(id.name.starts_with("aten::") || id.name.starts_with("fsdp::"))) continue;
      string name = id.name.substr(6), full = toString(id);
      if (among(name, " record_stream native_dropout ")) continue;
      if (!op->hasKernelForDispatchKey(DispatchKey::CPU) && !op->hasKernelForDispatchKey(DispatchKey::CUDA) &&
          name != "copy_" && !name.starts_with("_foreach_"))
        continue;
      auto& returns = op->schema().returns();
      bool view = among(name, " resize_ set_ is_set_to ") ||
                  (returns.size() && returns[0].alias_info() && !returns[0].alias_info()->isWrite());
      auto* owner = id.name.starts_with("aten::") ? library : fsdp;
      owner->impl(full.c_str(), view ? torch::CppFunction::makeFromBoxedFunction<direct>()
                                     : torch::CppFunction::makeFromBoxedFunction<kernel>());
    }
  });
}
