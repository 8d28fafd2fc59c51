"""Build the postmortem of an incident from the journal's files; needs no controller.

`source.py` reads, `derive.py` computes the report, and `markdown.py` and `page.py` render it. All but the
first are pure: the same journal gives the same bytes.
"""
