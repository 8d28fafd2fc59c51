"""A job that keeps meeting new nodes does not fill its folder with their output."""

import os

from gridagent.node.output.recorder import FILES_MAX, FOLDER_BYTES_MAX
from gridctl.common import shared_files
from gridctl.common.job_folder import JobFolder, Term
from gridctl.control.archive.former_output import prune_former_output


def job_with(tmp_path, *, members, lost=()):
    job = JobFolder(tmp_path)
    (job.start(2) / "nodes").mkdir(parents=True)
    for node in (*members, *lost):
        (job.start(2) / "nodes" / node).touch()
    job.terms.mkdir()
    shared_files.claim(job.term_file(1), Term(start=2, node=members[0], lost=list(lost)))
    return job


def print_on(job, node, t_unix_s, size_bytes):
    (job.output / node).mkdir(parents=True, exist_ok=True)
    file = job.output / node / f"train@0@{t_unix_s}@start@0"
    file.touch()
    os.truncate(file, size_bytes)
    os.utime(file, (t_unix_s, t_unix_s))


def test_former_nodes_together_keep_the_newest_of_what_one_node_may(tmp_path) -> None:
    job = job_with(tmp_path, members=["quiet"], lost=["lost-early", "lost-late"])
    for t_unix_s, node in enumerate(["quiet", "lost-early", "old-start", "last-start", "lost-late"]):
        print_on(job, node, t_unix_s, FOLDER_BYTES_MAX // 2)
    prune_former_output(job)
    assert sorted(os.listdir(job.output)) == ["last-start", "lost-late", "quiet"]


def test_their_files_are_counted_too(tmp_path) -> None:
    job = job_with(tmp_path, members=["n"])
    for t_unix_s in range(FILES_MAX + 2):
        print_on(job, f"pod-{t_unix_s // 2}", t_unix_s, 1)
    prune_former_output(job)
    assert len(list(job.output.glob("*/*"))) == FILES_MAX
    assert not (job.output / "pod-0").exists()


def test_no_file_behind_a_link_is_removed(tmp_path) -> None:
    job = job_with(tmp_path / "job", members=["n"])
    print_on(job, "former", 0, FOLDER_BYTES_MAX + 1)
    (job.output / "former").rename(tmp_path / "elsewhere")
    (job.output / "former").symlink_to(tmp_path / "elsewhere")
    prune_former_output(job)
    assert os.listdir(tmp_path / "elsewhere")
