"""A mypy plugin that rejects text, lists and numbers multiplied by a boolean.

`if` says the same, and is understood at the first reading. Masks of NumPy and torch are not affected.
"""

from collections.abc import Callable

from mypy.errorcodes import ErrorCode
from mypy.plugin import MethodContext, Plugin
from mypy.types import Instance, LiteralType, Type, UnionType, get_proper_type

CODE = ErrorCode("multiplied-by-bool", "Write conditions with `if`", "General")
PRODUCTS = {
    f"builtins.{kind}.{method}"
    for kind in ("bool", "int", "float", "str", "bytes", "bytearray", "list", "tuple")
    for method in ("__mul__", "__rmul__", "__imul__")
}


def _is_boolean(operand: Type) -> bool:
    found = get_proper_type(operand)
    if isinstance(found, UnionType):
        return any(map(_is_boolean, found.items))
    if isinstance(found, LiteralType):
        found = found.fallback
    return isinstance(found, Instance) and found.type.fullname == "builtins.bool"


def _check_product(call: MethodContext) -> Type:
    if any(map(_is_boolean, (call.type, *call.arg_types[0]))):
        call.api.fail("Multiplied by a boolean: write the condition with `if`", call.context, code=CODE)
    return call.default_return_type


class _Conditions(Plugin):
    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return _check_product if fullname in PRODUCTS else None


def plugin(_version: str) -> type[Plugin]:
    """The entry point that mypy calls."""
    return _Conditions
