"""Logs, which any process can write to. Their readers raise nothing, whatever a line holds."""

import msgspec
from hypothesis import strategies as st

from gridagent.common.signals.amd import amd_event
from gridagent.common.signals.host_parser import HostParser
from gridagent.common.signals.lines import unwrap
from gridagent.common.signals.nvidia import KernelParser, recovery_value
from gridagent.common.signals.nvlink import link_fault, registers, switch_error
from gridagent.runner.output import last_iteration
from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText
from support.fuzzing import fuzz, mutations
from support.samples import gpu_tools, hardware_lines, log_lines


def events(lines):
    gpus, host = KernelParser(), HostParser()
    for line in lines:
        message = unwrap(line).message
        yield from (*gpus.feed(line), *host.parse(message))
        yield from filter(None, (read(message) for read in (amd_event, link_fault, registers, switch_error)))
    yield from host.end()


KERNEL = [line for line in log_lines.LITERALS if any(events([line]))]
WRAPPED = st.builds(
    lambda wrapper, line: wrapper.format(n=17) + line,
    st.sampled_from(hardware_lines.WRAPPERS),
    st.sampled_from(KERNEL),
)
TOOLS = st.sampled_from([gpu_tools.query({}, {}), gpu_tools.nvlink(["26.562 GB/s", "<inactive>"])])
TEXTS = st.lists(
    mutations(log_lines.log_lines | hardware_lines.lines() | log_lines.json_lines | TOOLS), max_size=5
).map("\n".join)


@fuzz(st.lists(mutations(WRAPPED | hardware_lines.lines()), min_size=1, max_size=6))
def test_kernel_lines_give_events_that_can_be_sent(lines):
    for event in events(lines):
        assert msgspec.json.decode(msgspec.json.encode(event), type=type(event)) == event


@fuzz(mutations(hardware_lines.TEXTS))
def test_a_recovery_action_is_a_number_or_unknown(text):
    assert isinstance(recovery_value(text), int | None)


@fuzz(mutations([" iteration   7/ 500 | consumed samples: 56 | lm loss: 2.1E+00 | grad norm: 0.3 |\n"]))
def test_an_iteration_can_be_sent(output):
    msgspec.msgpack.encode(last_iteration(output.encode()))


@fuzz(st.lists(TEXTS, min_size=1, max_size=2))
def test_diagnose_answers_any_input(texts):
    found = diagnose([InputText(f"input.{index}", text) for index, text in enumerate(texts)])
    assert found
    msgspec.json.encode(found)
