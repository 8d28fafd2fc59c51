"""The logger for every HTTP server, of agent and controller."""

import logging


def server_log(name: str) -> logging.Logger:
    """Return a logger that drops aiohttp's tracebacks for a client's mistakes, which could fill the disk."""
    log = logging.getLogger(name)
    log.addFilter(_is_our_error)
    return log


def _is_our_error(record: logging.LogRecord) -> bool:
    from aiohttp.http import HttpProcessingError
    from aiohttp.web import RequestPayloadError

    of_clients = (HttpProcessingError, RequestPayloadError, ConnectionResetError, BrokenPipeError)
    return not (record.exc_info and isinstance(record.exc_info[1], of_clients))
