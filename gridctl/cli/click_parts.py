"""What gridctl needs of click. typer has its own copy of click from 0.26 on, and uses the package before."""

from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING or hasattr(typer, "_click"):
    from typer._click.exceptions import ClickException
    from typer._click.globals import get_current_context
    from typer._click.shell_completion import CompletionItem
else:
    from click import ClickException, get_current_context
    from click.shell_completion import CompletionItem

__all__ = ["ClickException", "CompletionItem", "get_current_context"]
