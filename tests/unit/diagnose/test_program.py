"""A training program's own output: CUDA errors and NaN losses."""

import pytest

from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText


@pytest.mark.parametrize(
    ("line", "kind", "action"),
    [
        (
            "RuntimeError: CUDA error: uncorrectable ECC error encountered",
            "ecc_uncorrectable_dram",
            "drain_and_reset_gpu",
        ),
        (
            "[rank3]: torch.AcceleratorError: CUDA error: an illegal memory access was encountered",
            "mmu_fault",
            "fix_app",
        ),
        ("RuntimeError: CUDA error: device-side assert triggered", "sm_exception", "fix_app"),
        (
            "n1:7:8 [2] misc/x.cc:5 NCCL WARN Cuda failure 802 'system not yet initialized'",
            "fabricmanager_down",
            "drain_then_restart_fabricmanager",
        ),
        (
            "  UserWarning: CUDA initialization: Unexpected error from cudaGetDeviceCount(). Error 802: "
            "system not yet initialized",
            "fabricmanager_down",
            "drain_then_restart_fabricmanager",
        ),
        ("RuntimeError: No CUDA GPUs are available", "gpu_init_failure", "manual_review"),
    ],
)
def test_cuda_error_messages_are_diagnosed(line: str, kind: str, action: str) -> None:
    found = diagnose([InputText("train.log", f"starting\n{line}\n{line}\n")])
    assert [(one.kind, one.action, one.preempt_job) for one in found] == [(kind, action, False)]


@pytest.mark.parametrize(
    "line",
    [
        "{'loss': nan, 'grad_norm': 1.2, 'learning_rate': 4.9e-05, 'epoch': 0.4}",
        "step 1002 loss nan grad_norm nan",
        " iteration 120/ 500 | lm loss: NaN | grad norm: 0.2 |",
    ],
)
def test_a_nan_loss_is_recognised_in_several_trainer_formats(line: str) -> None:
    found = diagnose([InputText("train.log", f"{line}\n" * 4)])
    assert [(one.kind, one.action) for one in found] == [("numerical_corruption", "run_ab_test")]


def test_the_word_information_is_not_an_infinite_loss() -> None:
    found = diagnose([InputText("train.log", "loss information follows\nstep 3 loss 2.1\n")])
    assert [one.kind for one in found] == ["missing_data"]
