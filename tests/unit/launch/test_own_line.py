"""The line that continues a job gives the script its arguments, and holds no secret."""

import os
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.common.redact import is_secret, redacted_argv, secrets_in
from gridctl.common.shell_words import quoted
from gridctl.launch import jobs
from gridctl.launch.own_line import for_shell
from gridctl.launch.records import JobRecord


def read_by_shell(words, **environ) -> list[str]:
    line = "printf '%s\\0' " + " ".join(words)
    done = subprocess.run(["bash", "-c", line], env=environ, capture_output=True, check=True)
    return [os.fsdecode(word) for word in done.stdout.split(b"\0")[:-1]]


@given(st.lists(st.text().map(str.encode) | st.binary(), min_size=1))
def test_a_shell_reads_each_word_as_it_was(raw) -> None:
    words = [os.fsdecode(word.replace(b"\0", b"")) for word in raw]
    assert read_by_shell(map(quoted, words)) == words
    assert all(quoted(word).isprintable() for word in words)


def test_a_variable_stands_where_a_secret_stood() -> None:
    words = ["--hub_token=made-up", "--password", "hunter2", "--max_new_tokens", "8", "--input_key=text"]
    line = for_shell(words, {"HF_TOKEN": "made-up"})
    assert line[:3] == ['--hub_token="${HF_TOKEN:?}"', "--password", '"${PASSWORD:?}"']
    assert read_by_shell(line, HF_TOKEN="made-up", PASSWORD="hunter2") == words
    with pytest.raises(subprocess.CalledProcessError):
        read_by_shell(line, HF_TOKEN="made-up")


SETTINGS = (
    "tokenizer_name max-new-tokens MAX_TOKENS pad_token eos_token_id label_key num_key_value_heads author"
)
SECRETS = (
    "token HF_TOKEN api-key API_TOKENS tokenizer_token key wandb_key Authorization passwd secret_text_key"
)


def test_a_setting_of_training_is_no_secret() -> None:
    assert [name for name in (*SETTINGS.split(), *SECRETS.split()) if is_secret(name)] == SECRETS.split()
    words = [f"--{name}=gpt2" for name in SETTINGS.split()]
    assert redacted_argv(words) == words


def test_a_secret_is_known_by_its_value_unless_that_is_short_or_a_path() -> None:
    environ = {
        "WANDB_API_KEY": "0123456789",
        "AUTH": "none",
        "SSH_AUTH_SOCK": __file__,
        "MODEL": "a-long-name",
    }
    argv = [
        "train.py",
        "--password",
        "hunter2-hunter2",
        "hub.token=abcdefghijk",
        "--tokenizer",
        "bert-base-cased",
    ]
    assert secrets_in(environ, argv) == ["hunter2-hunter2", "abcdefghijk", "0123456789"]


def test_a_setting_that_was_taken_for_a_secret_tells_only_new_jobs_apart() -> None:
    new = JobRecord(base="train", read_variables={"MAX_TOKENS": "1"}, has_all_variables=True)
    assert jobs.difference(JobRecord(base="train", read_variables={}), new) == ""
    assert jobs.difference(replace(new, read_variables={}), new) == "MAX_TOKENS differs"
