"""README stays short, and the manual's reference current."""

import subprocess
import sys

from support.manual import DOCS, ROOT


def test_the_readme_is_short():
    assert len((ROOT / "README.md").read_text(encoding="utf-8").split()) <= 900


def test_the_reference_is_current_and_describes_every_key(tmp_path):
    subprocess.run([sys.executable, "docs/generate", tmp_path], cwd=ROOT, check=True)
    made = {page.name: page.read_bytes() for page in tmp_path.iterdir()}
    kept = {page.name: page.read_bytes() for page in (DOCS / "reference").iterdir()}
    assert kept.keys() - made.keys() == {"crash-matrix.md", "detection-results.md", "frameworks.md"}
    assert [name for name in made if made[name] != kept.get(name)] == [], "run: python docs/generate"
