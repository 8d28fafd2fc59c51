"""Text that would break a terminal's layout."""

HOSTILE = [
    "[/dev/nvidia0]",
    "[red]x[@click=app.quit]y",
    "\x1b[31mred\x1b[0m\x07",
    "a\nb\r\tc",
    "abc\u202edef\u2066",
    "e" + "\u0301" * 10_000,
    "\u0301\u0301leading",
    "漢字" * 20,
    "👩\u200d👩\u200d👧 ❤\ufe0f 🇩🇪",
    "x" * 10_000,
    "\x1b" * 10_000,
    "\ud800\U0010ffff\x00",
    "שלום עולם",
]
