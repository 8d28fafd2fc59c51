"""The training processes and GPUs of this machine, whoever has started them. It needs no controller."""

from functools import partial
from typing import TYPE_CHECKING

from gridctl.common.visible import visible
from gridctl.errors import GridctlError
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.tui.data.feed import in_thread
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.views.detail import Heading, PageView

if TYPE_CHECKING:
    from gridctl.running.seen import SeenGpu

#: Between the end of a look and the next.
_PAUSE_S = 5.0


def _look(preferences: Preferences) -> list[str]:
    from gridctl.config.files import detect_policy
    from gridctl.diagnose import diagnose
    from gridctl.running.look import look
    from gridctl.running.verdict import judge_looks

    policy = detect_policy(preferences.policy())
    seen = look([], policy)
    lines = [line for one in diagnose([], policy, list(judge_looks([seen]))) for line in (*_told(one), "")]
    gpus = [_gpu_line(gpu) for gpu in seen.gpus] or ["NVML shows none."]
    return [*lines, Heading(visible(f"GPUs of {seen.host}")), *gpus]


def _told(one: Diagnosis) -> list[str]:
    *evidence, reason = map(visible, one.why.evidence)
    if one.why.rule.startswith("running."):
        return [Heading(evidence[0]), reason, *evidence[1:]]
    return [Heading(f"{one.severity.capitalize()}: {reason}"), *evidence]


def _gpu_line(gpu: "SeenGpu") -> str:
    values = (("{:3.0f} % busy", gpu.util_pct), ("{:6.0f} MiB used", gpu.mem_used_mib))
    values_of_heat = (("{:3.0f} C", gpu.temp_c), ("{:4.0f} W", gpu.power_w))
    told = [form.format(value) for form, value in (*values, *values_of_heat) if value is not None]
    return f"GPU {gpu.index:<2}  " + "  ".join(told or ["no reading"])


class RunningView(PageView):
    """`:running`. It looks again and again while it is visible."""

    name = "running"
    hints = {"view.help": "help", "page.next_section": "next", "console.back": "back"}

    def __init__(self) -> None:
        super().__init__()
        self._told = ["Looking at this machine's training processes, which takes a few seconds..."]
        self._is_looking = False

    def cli_command(self) -> str:
        return "gridctl diagnose --running"

    @property
    def replayable(self) -> bool:
        return False

    def stale_reason(self) -> str:
        return ""

    def lines(self) -> list[str]:
        return self._told

    def open(self, about: str) -> None:
        super().open(about)
        self._look()

    def _look(self) -> None:
        if self.is_current and not self._is_looking:
            self._is_looking = True
            in_thread(self.app, partial(_look, self.console.preferences), self._take, self._take)

    def _take(self, answer: list[str] | GridctlError) -> None:
        self._is_looking = False
        self._told = answer if isinstance(answer, list) else [visible(f"Unknown: {answer}")]
        self.show()
        self.set_timer(_PAUSE_S, self._look)
