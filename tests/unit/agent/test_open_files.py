"""A file's place is read without moving it, and another file object reads on from there."""

import bz2
import gzip
import lzma

from hypothesis import given
from hypothesis import strategies as st

from gridagent.inject.fingerprints import open_files


@given(
    lines=st.lists(st.text("aé€𝄞 ", max_size=9), min_size=1, max_size=30),
    repeats=st.sampled_from([1, 300]),
    ending=st.sampled_from(["\n", "\r\n"]),
    opener=st.sampled_from([open, open, gzip.open, bz2.open, lzma.open]),
    options=st.sampled_from(
        [None, {}, {"newline": ""}, {"newline": "\n"}, {"encoding": "utf-8-sig"}, {"encoding": "latin-1"}]
    ),
    share=st.floats(0, 1),
    by_loop=st.booleans(),
    other=st.sampled_from(["same", "another", "closed", "blank"]),
)
def test_another_object_reads_the_rest(
    tmp_path_factory, lines, repeats, ending, opener, options, share, by_loop, other
):
    folder = tmp_path_factory.mktemp("files")
    for name, text in (("data", (ending.join(lines) + ending) * repeats), ("another", "else\n")):
        with opener(folder / name, "wb") as file:
            file.write(text.encode("utf-8-sig" if options == {"encoding": "utf-8-sig"} else "utf-8"))

    def opened(name):
        if options is None:
            return opener(folder / name, "rb")
        return opener(folder / name, "rt", **{"encoding": "utf-8", **options})

    with (
        opened("data") as file,
        opened("data") as undisturbed,
        opened("another" if other == "another" else "data") as new,
    ):
        for _ in range(int(share * len(lines) * repeats)):
            assert (next(file) if by_loop else file.readline()) == undisturbed.readline()
        place = open_files.place_of(file)
        rest = undisturbed.read()
        assert file.read() == rest
        if other in ("closed", "blank"):
            new.close()
        target = type(new).__new__(type(new)) if other == "blank" else new
        open_files.go_to(target, place)
        with target:
            assert target.read() == rest


def test_a_place_that_the_text_does_not_show_is_not_guessed(tmp_path) -> None:
    (tmp_path / "mixed").write_bytes(b"one\r\ntwo\nthree\r\n")
    (tmp_path / "wide").write_text("one\ntwo\n", encoding="utf-16")
    for name, encoding in (("mixed", "utf-8"), ("wide", "utf-16")):
        with open(tmp_path / name, encoding=encoding) as file:
            next(file)
            assert open_files.is_being_read(file)
            assert open_files.place_of(file) is None
