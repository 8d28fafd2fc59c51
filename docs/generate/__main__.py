"""Write docs/reference/ from the code: `python docs/generate [FOLDER]`."""

import sys
from importlib import import_module
from pathlib import Path

HERE = Path(__file__).resolve().parent
#: Each has a module here with a `page()`. Tests and benchmarks write the other pages.
PAGES = "commands configuration variables routes metrics telemetry findings refusal-codes sql-views limits"

folder = Path(sys.argv[1]) if sys.argv[1:] else HERE.parent / "reference"
for name in PAGES.split():
    title, _, body = import_module(name.replace("-", "_")).page().strip().partition("\n")
    text = f"{title}\n\n<!-- Written by `python docs/generate`; do not edit. -->\n{body}\n"
    (folder / f"{name}.md").write_text(text, encoding="utf-8")
