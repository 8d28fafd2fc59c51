// The simulated ProcessGroupNCCL: works, the watchdog, and collectives as kernels.
#pragma once

#include <c10/core/StreamGuard.h>
#include <torch/version.h>

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "communicator.h"

namespace sim {

using at::Tensor;
using Tensors = std::vector<Tensor>;
using Clock = std::chrono::steady_clock;
using WorkPtr = c10::intrusive_ptr<c10d::Work>;

// From torch 2.16 on, this stands for ProcessGroupNCCL2.
#define SIM_REWRITTEN (TORCH_VERSION_MAJOR * 100 + TORCH_VERSION_MINOR >= 216)
constexpr bool kRewritten = SIM_REWRITTEN;

inline thread_local int group_depth = 0;  // of ncclGroupStart
inline std::atomic<int> launched_collectives{0};
inline std::atomic<int> nocolor_splits{0};  // NCCL would wait in each for all ranks of the parent
using Nodes = std::vector<std::string>;

struct Launched {
  bool failed() const { return communicator->aborted || communicator->remote_error; }

  std::shared_ptr<Communicator> communicator;
  Event end;
  Clock::time_point began = Clock::now();
};

class Work final : public c10d::Work {
 public:
  Work(Launched launched, const Tensors& outputs) : launched_(std::move(launched)) {
    const auto stream = launched_.communicator->stream;
    const c10::StreamGuard guard(stream);
    future_ = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::vector{stream.device()});
    future_->markCompleted(outputs);
  }

  bool isCompleted() override { return (failed_ = launched_.failed()) || launched_.end.query(); }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future_; }
  Tensors result() override { return future_->value().toTensorVector(); }

  bool wait(std::chrono::milliseconds timeout) override {
    launched_.end.block(current_queue(launched_.communicator->stream.device()));
    bool late = false;
    if (kRewritten) isCompleted();
    while (timeout != kNoTimeout && !isCompleted() && !(late = Clock::now() - launched_.began > timeout))
      std::this_thread::sleep_for(1ms);
    if (!kRewritten && (late || failed_)) launched_.communicator->abort();
    TORCH_CHECK_WITH(DistBackendError, !late && !failed_, late ? "collective operation timeout" : "NCCL communicator failed");
    return true;
  }

 private:
  Launched launched_;
  std::atomic<bool> failed_{false};
  c10::intrusive_ptr<c10::ivalue::Future> future_;
};

// Sums within each node first, so that another layout rounds differently.
inline Tensor sum_by_node(const Tensor& parts, const Nodes& nodes) {
  Nodes seen;
  Tensors sums;
  for (size_t rank = 0; rank < nodes.size(); rank++) {
    const size_t at = std::find(seen.begin(), seen.end(), nodes[rank]) - seen.begin();
    if (at == seen.size()) seen.push_back(nodes[rank]), sums.push_back(parts[rank].clone());
    else sums[at] += parts[rank];
  }
  return at::stack(sums).sum(0);
}

// A collective as one kernel: transfers, and then what is computed from them.
struct Kernel {
  void send(int peer, const Tensor& tensor) { add(true, peer, tensor); }
  void receive(int peer, const Tensor& tensor) { add(false, peer, tensor); }

  // Receives a part from each rank, and reduces them.
  void reduce(int size, const Tensor& output, c10d::ReduceOp::RedOpType op) {
    PlainDispatch plain;
    const Tensor target = flat(output), parts = at::empty({size, output.numel()}, output.scalar_type());
    for (int peer = 0; peer < size; peer++) transfers.push_back({false, peer, parts[peer]});
    using Op = c10d::ReduceOp;
    TORCH_CHECK_VALUE(op <= Op::MAX, "Cannot use ReduceOp with NCCL");
    then.push_back([=](const Nodes& nodes) {
      target.copy_(op == Op::SUM ? sum_by_node(parts, nodes) : op == Op::AVG ? sum_by_node(parts, nodes) / size
                   : op == Op::MIN ? parts.amin(0) : op == Op::MAX ? parts.amax(0) : parts.prod(0));
    });
  }

  std::vector<Transfer> transfers;
  std::vector<std::function<void(const Nodes&)>> then;
  std::optional<c10::Device> device;

 private:
  void add(bool sends, int peer, const Tensor& tensor) { transfers.push_back({sends, peer, flat(tensor)}); }

  Tensor flat(const Tensor& tensor) {
    TORCH_CHECK_VALUE(tensor.is_privateuseone() && tensor.is_non_overlapping_and_dense(), "Tensors must be dense and on a GPU");
    device = tensor.device();
    PlainDispatch plain;
    return on_host(tensor).as_strided({tensor.numel()}, {1});
  }
};

class Nccl final : public c10d::Backend {
 public:
  struct Options : Backend::Options {
    explicit Options(bool high) : Backend::Options("nccl", 10min), is_high_priority_stream(high) {}
    bool is_high_priority_stream;
    int config = 0;  // stands for ncclConfig_t
    bool lazy_init = false;
  };

  Nccl(c10::intrusive_ptr<c10d::Store> store, int rank, int size, c10::intrusive_ptr<Options> options)
      : Backend(rank, size), options(std::move(options)), store_(std::move(store)), everyone_(size) {
    std::iota(everyone_.begin(), everyone_.end(), 0);
    const int handling = std::stoi(c10::utils::get_env("TORCH_NCCL_ASYNC_ERROR_HANDLING").value_or("3"));
    const auto sleep = 4ms * std::stoi(c10::utils::get_env("TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC").value_or("15000"));
    if (!kRewritten) choose_algorithms();
    watchdog_ = std::thread([=, this] { watch(handling, kRewritten ? 0ms : sleep); });
  }

  ~Nccl() override {
    close();
    watchdog_.join();
  }

  const std::string getBackendName() const override { return kRewritten ? "nccl2" : "nccl"; }
  bool supportsSplitting() const override { return !options->lazy_init || !communicators_.empty(); }
  c10::intrusive_ptr<Backend::Options> getBackendOptions() override { return options; }
  bool supportsCoalescing() const override { return true; }
  void setSequenceNumberForGroup() override {}
  uint64_t getSequenceNumberForGroup() override { return sequence_; }
  void setTimeout(std::chrono::milliseconds timeout) override { options->timeout = timeout; }
  c10d::ErrorType getError() override { return error_; }

  bool connected() {
    std::lock_guard lock(mutex_);
    return !communicators_.empty();
  }

#if SIM_REWRITTEN
  // Registering the backend with a group calls this too, with that group's device.
  void setBoundDeviceId(std::optional<at::Device> device) override {
    if (!device && connected()) return;
    const auto& ranks = options->global_ranks_in_group;
    bound_device_id_ = device.value_or(at::Device(kType, (ranks.empty() ? rank_ : ranks[rank_]) % visible_count));
    if (!options->lazy_init) connect(everyone_, *bound_device_id_, "all");
  }

  void eagerConnectSingleDevice(at::Device device) override { setBoundDeviceId(device); }

  c10::intrusive_ptr<Backend> split(const c10::intrusive_ptr<c10d::Store>& store, const std::vector<int>& ranks,
                                    const c10::intrusive_ptr<Backend::Options>& wanted) override {
    const auto own = std::find(ranks.begin(), ranks.end(), rank_);
    if (own == ranks.end()) return nullptr;
    auto child = c10::make_intrusive<Nccl>(store, own - ranks.begin(), ranks.size(), c10::static_intrusive_pointer_cast<Options>(wanted));
    child->setBoundDeviceId(bound_device_id_);
    return child;
  }
#else
  void eagerConnectSingleDevice(at::Device device) override {
    connect(everyone_, device, "all");
    eager_ = true;
  }
#endif

  void abort() override {
    // No NCCL group of the caller's reaches the thread in which torch aborts, and there each waits for the device.
    close();
    if (kRewritten) error_ = c10d::ErrorType::COMM_ERROR;
    for (auto& [_, communicator] : communicators_)
      for (Queue* queue : queues[communicator->stream.device_index()])
        if (queue) queue->wait(queue->position());
  }

  void shutdown() override {
    for (auto& [_, communicator] : communicators_)
      if (communicator->last) communicator->last->wait();
    close();
  }

  void startCoalescing() override {
    group_depth++;
    batch_.emplace();
  }

  WorkPtr endCoalescing() override {
    group_depth--;
    const Kernel kernel = *std::exchange(batch_, {});
    return kernel.device ? launch(kernel, {}, true, -1) : nullptr;
  }

  WorkPtr send(Tensors& tensors, int peer, int) override {
    return run(tensors, true, [&](Kernel& kernel) { kernel.send(peer, tensors[0]); }, peer);
  }

  WorkPtr recv(Tensors& tensors, int peer, int) override {
    return run(tensors, true, [&](Kernel& kernel) { kernel.receive(peer, tensors[0]); }, peer);
  }

  WorkPtr broadcast(Tensors& tensors, const c10d::BroadcastOptions& how) override {
    return run(tensors, how.asyncOp, [&](Kernel& kernel) {
      if (rank_ == how.rootRank) send_to_all(kernel, tensors[0]);
      kernel.receive(how.rootRank, tensors[0]);
    });
  }

  WorkPtr allreduce(Tensors& tensors, const c10d::AllreduceOptions& how) override {
    return run(tensors, how.asyncOp, [&](Kernel& kernel) {
      kernel.device = tensors[0].device();
      for (const auto& tensor : tensors) {
        if (!tensor.numel()) continue;
        send_to_all(kernel, tensor);
        kernel.reduce(size_, tensor, how.reduceOp);
      }
    });
  }

  WorkPtr allreduce_coalesced(Tensors& tensors, const c10d::AllreduceCoalescedOptions& how) override { return allreduce(tensors, how); }

  WorkPtr allgather(std::vector<Tensors>& outputs, Tensors& inputs, const c10d::AllgatherOptions& how) override {
    return run(outputs[0], how.asyncOp, [&](Kernel& kernel) {
      for (size_t index = 0; index < inputs.size(); index++) {
        send_to_all(kernel, inputs[index]);
        for (int peer : everyone_) kernel.receive(peer, outputs[index][peer]);
      }
    });
  }

  WorkPtr allgather_into_tensor_coalesced(Tensors& outputs, Tensors& inputs, const c10d::AllgatherOptions& how) override {
    std::vector<Tensors> parts;
    for (const auto& output : outputs) parts.push_back(divide(output));
    return allgather(parts, inputs, how);
  }

  WorkPtr _allgather_base(Tensor& output, Tensor& input, const c10d::AllgatherOptions& how) override {
    Tensors outputs{output}, inputs{input};
    return allgather_into_tensor_coalesced(outputs, inputs, how);
  }

  WorkPtr reduce_scatter_tensor_coalesced(Tensors& outputs, Tensors& inputs, const c10d::ReduceScatterOptions& how) override {
    return run(outputs, how.asyncOp, [&](Kernel& kernel) {
      for (size_t index = 0; index < inputs.size(); index++) {
        const auto parts = divide(inputs[index]);
        for (int peer : everyone_) kernel.send(peer, parts[peer]);
        kernel.reduce(size_, outputs[index], how.reduceOp);
      }
    });
  }

  WorkPtr _reduce_scatter_base(Tensor& output, Tensor& input, const c10d::ReduceScatterOptions& how) override {
    Tensors outputs{output}, inputs{input};
    return reduce_scatter_tensor_coalesced(outputs, inputs, how);
  }

  WorkPtr scatter(Tensors& outputs, std::vector<Tensors>& inputs, const c10d::ScatterOptions& how) override {
    return run(outputs, how.asyncOp, [&](Kernel& kernel) {
      if (rank_ == how.rootRank)
        for (int peer : everyone_) kernel.send(peer, inputs[0][peer]);
      kernel.receive(how.rootRank, outputs[0]);
    });
  }

  WorkPtr alltoall_base(Tensor& output, Tensor& input, std::vector<int64_t>& output_rows, std::vector<int64_t>& input_rows,
                        const c10d::AllToAllOptions& how) override {
    return run({output}, how.asyncOp, [&](Kernel& kernel) {
      for (int peer : everyone_) {
        kernel.send(peer, divide(input, input_rows)[peer]);
        kernel.receive(peer, divide(output, output_rows)[peer]);
      }
    });
  }

  WorkPtr barrier(const c10d::BarrierOptions& how) override {
    const c10::Device device(kType, how.device_ids.empty() ? current_device : how.device_ids[0]);
    Tensors token{at::zeros({1}, device)};
    auto work = allreduce(token, {});
    work->wait();
    current_queue(device).synchronize();
    return how.asyncOp ? work : nullptr;
  }

  const c10::intrusive_ptr<Options> options;

 private:
  static void choose_algorithms() {
    if (at::globalContext().deterministicAlgorithms()) setenv("NCCL_ALGO", "^NVLS", false);
  }

  Tensors divide(const Tensor& tensor, const std::vector<int64_t>& rows = {}) {
    return rows.empty() ? tensor.detach().view(-1).tensor_split(size_) : tensor.detach().split_with_sizes(rows);
  }

  void send_to_all(Kernel& kernel, const Tensor& tensor) {
    for (int peer : everyone_) kernel.send(peer, tensor);
  }

  WorkPtr run(const Tensors& outputs, bool async, const std::function<void(Kernel&)>& describe, int peer = -1) {
    Kernel kernel;
    describe(batch_ ? *batch_ : kernel);
    return batch_ ? nullptr : launch(kernel, outputs, async, peer);
  }

  // Without `async` the kernel goes on the caller's stream, and there is no work to return.
  WorkPtr launch(const Kernel& kernel, const Tensors& outputs, bool async, int peer) {
    TORCH_CHECK(!group_depth, "this thread has left an NCCL group open: nothing would be launched");
    TORCH_CHECK(!kRewritten || error_ == c10d::ErrorType::SUCCESS, "NCCL operation failed or timed out");
    TORCH_CHECK(!kRewritten || kernel.device == bound_device_id_, "Expected tensor on the device that the backend is bound to");
    const std::vector pair{std::min(rank_, peer), std::max(rank_, peer)};
    const auto communicator = peer < 0 || eager_ ? connect(everyone_, *kernel.device, "all")
                                                 : connect(pair, *kernel.device, c10::Join(":", pair));
    std::lock_guard works(works_mutex_);
    std::unique_lock lock(mutex_);
    TORCH_CHECK_WITH(DistBackendError, !closed_ && !communicator->aborted, "NCCL communicator was aborted on rank ", rank_);
    Queue &caller = current_queue(*kernel.device), &queue = async ? queue_of(communicator->stream) : caller;
    Event(caller).block(queue);
    if (communicator->last) communicator->last->block(queue);
    queue.launch([=] {
      if (communicator->exchange(kernel.transfers))
        for (const auto& compute : kernel.then) compute(communicator->nodes);
    });
    sequence_++;
    launched_collectives += !kernel.transfers.empty();
    const Launched launched{communicator, communicator->last.emplace(queue)};
    watched_.push_back(launched);
    lock.unlock();
    return async ? WorkPtr(c10::make_intrusive<Work>(launched, outputs)) : nullptr;
  }

  std::shared_ptr<Communicator> connect(const std::vector<int>& peers, c10::Device device, const std::string& key) {
    std::unique_lock lock(mutex_);
    if (!communicators_.contains(key)) {
      lock.unlock();
      if (kRewritten) choose_algorithms();
      auto made = std::make_shared<Communicator>(*store_, key, rank_, peers, device, -options->is_high_priority_stream);
      lock.lock();
      communicators_[key] = made;
    }
    TORCH_CHECK(communicators_[key]->stream.device() == device, "a second device would wait forever for its own communicator");
    return communicators_[key];
  }

  void close() {
    std::lock_guard lock(mutex_);
    closed_ = true;
    for (auto& [_, communicator] : communicators_) communicator->abort();
    closing_.notify_all();
  }

  // Returns whether the backend was closed meanwhile.
  bool closes_within(std::chrono::milliseconds time) {
    std::unique_lock lock(mutex_);
    return closing_.wait_for(lock, time, [&] { return closed_; });
  }

  void watch(int handling, std::chrono::milliseconds sleep) {
    while (!closes_within(20ms)) {
      std::lock_guard works(works_mutex_);
      std::erase_if(watched_, [&](const Launched& work) {
        if (work.end.query()) return true;
        if (!work.failed() && Clock::now() - work.began < options->timeout) return false;
        error_ = work.failed() ? c10d::ErrorType::COMM_ERROR : c10d::ErrorType::TIMEOUT;
        closes_within(sleep);
        if (handling == 2) work.communicator->abort();
        if (handling % 2) {
          std::fputs("the simulated NCCL watchdog ends this process\n", stderr);
          std::abort();
        }
        return true;
      });
    }
  }

  c10::intrusive_ptr<c10d::Store> store_;
  std::vector<int> everyone_;
  std::mutex mutex_, works_mutex_;
  std::condition_variable closing_;
  std::map<std::string, std::shared_ptr<Communicator>> communicators_;
  std::deque<Launched> watched_;
  std::optional<Kernel> batch_;
  std::atomic<c10d::ErrorType> error_{c10d::ErrorType::SUCCESS};
  std::atomic<uint64_t> sequence_{0};
  bool closed_ = false, eager_ = kRewritten;
  std::thread watchdog_;
};

}  // namespace sim
