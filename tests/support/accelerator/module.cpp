// The extension `_simulated_gpu`. One translation unit, because torch's headers take most of the build's time.
#include <pybind11/chrono.h>
#include <torch/csrc/utils/pybind.h>

#include "kernels.h"
#include "nccl.h"

C10_REGISTER_GUARD_IMPL(PrivateUse1, sim::Guard);

PYBIND11_MODULE(_simulated_gpu, module) {
  using namespace sim;
  at::RegisterPrivateUse1HooksInterface(&hooks);
  c10::SetAllocator(kType, &device_memory);

  module.attr("DEVICES") = kDevices;
  module.def("set_visible_count", [](int count) { visible_count = count; });
  module.def("generator", [](int index) { return hooks.generators.at(index); });
  module.def("contexts", [] { return contexts.load(); });
  module.def("live_communicators", [] { return live_communicators.load(); });
  module.def("launched_collectives", [] { return launched_collectives.load(); });
  module.def("host_waits", [] { return host_waits.load(); });
  module.def("sleep", [](int64_t cycles) {
    current_queue({kType, current_device}).launch([=] { std::this_thread::sleep_for(cycles * 1ns); });
  });
  module.def("host_register", [](uintptr_t start, size_t bytes, unsigned) { return registered_memory.add(start, bytes); });
  module.def("host_unregister", [](uintptr_t start) { return registered_memory.remove(start); });
  py::class_<Gate, std::shared_ptr<Gate>>(module, "Gate")
      .def(py::init([](double patience_s, uintptr_t before_copy_from) {
             auto gate = std::make_shared<Gate>();
             gate->patience = patience_s * 1s;
             std::lock_guard lock(gates_mutex);
             if (before_copy_from) gates_of_copies[reinterpret_cast<void*>(before_copy_from)] = gate;
             else current_queue({kType, current_device}).launch([gate] { gate->pass(); });
             return gate;
           }),
           py::arg("patience_s"), py::arg("before_copy_from") = 0)
      .def("open", &Gate::open);

  py::class_<Nccl, c10d::Backend, c10::intrusive_ptr<Nccl>> nccl(module, kRewritten ? "ProcessGroupNCCL2" : "ProcessGroupNCCL");
  py::class_<Nccl::Options, c10d::Backend::Options, c10::intrusive_ptr<Nccl::Options>> options(nccl, "Options", py::dynamic_attr());
  options.def(py::init<bool>(), py::arg("is_high_priority_stream") = false)
      .def("__deepcopy__", [](const Nccl::Options& self, py::dict) { return c10::make_intrusive<Nccl::Options>(self); })
      .def_readwrite("config", &Nccl::Options::config)
      .def_readwrite("is_high_priority_stream", &Nccl::Options::is_high_priority_stream);
  nccl.def_readonly("options", &Nccl::options)
      .def("get_error", [](Nccl& self) { return self.getError(); })
      .def("perform_nocolor_split", [](Nccl&, c10::Device) { nocolor_splits++; })
      .def_static("get_runtime_nccl_version", [] { return std::tuple(0, 0, 0); });
  module.def("nocolor_splits", [] { return nocolor_splits.load(); });
#if SIM_REWRITTEN
  module.attr("ProcessGroupNCCL") = nccl;
  options.def_readwrite("lazy_init", &Nccl::Options::lazy_init);
  nccl.def(py::init([](c10::intrusive_ptr<c10d::Store> store, int rank, int size, c10::intrusive_ptr<Nccl::Options> wanted,
                       std::optional<c10::Device> device) {
             py::gil_scoped_release released;
             auto made = c10::make_intrusive<Nccl>(store, rank, size, wanted);
             made->setBoundDeviceId(device);
             return made;
           }),
           py::arg("store"), py::arg("rank"), py::arg("size"), py::arg("options"), py::arg("device_id") = py::none());
#else
  nccl.def(py::init<c10::intrusive_ptr<c10d::Store>, int, int, c10::intrusive_ptr<Nccl::Options>>())
      .def("_is_initialized", &Nccl::connected)
      .def("_set_default_timeout", &Nccl::setTimeout)
      .def("_group_start", [](Nccl&) { group_depth++; })
      .def("_group_end", [](Nccl&) { group_depth--; });
#endif
}
