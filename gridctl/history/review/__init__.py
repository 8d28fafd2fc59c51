"""Build the weekly review from the history: incidents, actions, their cost, and operator overrides.

`source.py` queries the history and finds nodes whose risk changed, `document.py` lays it out.
"""
