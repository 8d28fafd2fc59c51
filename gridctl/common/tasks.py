"""End asyncio tasks."""

import asyncio
from typing import Any


async def cancel_all(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel each task once, and wait for its clean-up. Errors are dropped."""
    started = [task for task in tasks if task]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


async def end_tasks(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks until they have ended: an HTTP client may swallow a cancellation."""
    while running := [task for task in tasks if task and task.cancel()]:
        await asyncio.wait(running, timeout=0.1)
    await cancel_all(*tasks)
