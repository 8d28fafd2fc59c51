"""The manual stays short, and its reference current."""

import subprocess
import sys

from support.manual import BLOCKS, DOCS, PAGES, ROOT


def words(*pages):
    return sum(len(page.read_text(encoding="utf-8").split()) for page in pages)


def words_of_prose():
    """Examples and their output are left out: they make a page quicker to read."""
    return words(*PAGES) - sum(len(block.text.split()) for block in BLOCKS)


def test_the_written_pages_can_be_read_in_an_evening():
    assert words_of_prose() <= 45_000
    assert words(ROOT / "README.md") <= 900


def test_the_reference_is_current_and_describes_every_key(tmp_path):
    subprocess.run([sys.executable, "docs/generate", tmp_path], cwd=ROOT, check=True)
    made = {page.name: page.read_bytes() for page in tmp_path.iterdir()}
    kept = {page.name: page.read_bytes() for page in (DOCS / "reference").iterdir()}
    assert kept.keys() - made.keys() == {"crash-matrix.md", "detection-results.md", "frameworks.md"}
    assert [name for name in made if made[name] != kept.get(name)] == [], "run: python docs/generate"
