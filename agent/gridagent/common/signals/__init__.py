"""Parse kernel and driver messages into typed events. Pure: no clock, no file, no state but a parser's own.

`lines` strips a log line's wrapper, `nvidia` parses the driver's messages, `bursts` collapses repeats, and
`values` separates numbers from the many spellings of "unknown". Users can influence all of this input, so
patterns are anchored at the start of the message, work is linear in the input, and no input raises.
"""
