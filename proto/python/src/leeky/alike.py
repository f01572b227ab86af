"""Warns an author of what gives each node another state: the clock, chance, and changes outside of the state.

The code is only looked at, so a warning may be wrong, and without one the code may be wrong all the same: therefore
nothing is refused. ``raft-client check`` tries the program.
"""

from __future__ import annotations

import dataclasses
import datetime
import dis
import os
import random
import secrets
import time
import uuid
import warnings
from collections.abc import Iterator
from functools import cache
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from .state import is_mutable

_ANOTHER_EACH_TIME = {
    *(time.time, time.time_ns, time.monotonic, time.monotonic_ns),
    *(datetime.datetime.now, datetime.datetime.today, datetime.date.today),
    *(os.urandom, uuid.uuid1, uuid.uuid4, secrets.token_bytes, secrets.token_hex, secrets.token_urlsafe),
    *(getattr(uuid, name) for name in ("uuid6", "uuid7") if hasattr(uuid, name)),  # since Python 3.14
}


@cache
def warn(program: Any) -> None:
    """Look at a program's class values, its methods but the queries, and the module's functions that they use."""
    for kind in program.__mro__:
        for name, value in vars(kind).items():
            if _changes_unnoticed(value.fget if isinstance(value, property) else value):
                fault = "can keep values that no snapshot has. If they matter, keep them in an attribute of self"
                warnings.warn(f"{kind.__qualname__}.{name} {fault}", stacklevel=1)
    functions = [
        function
        for kind in program.__mro__
        for function in vars(kind).values()
        if isinstance(function, FunctionType) and getattr(function, "leeky", "") != "query"
    ]
    # The list grows meanwhile.
    for function in functions:
        for line, found, is_changed in _names(function.__code__, function.__globals__):
            if isinstance(found, FunctionType) and found.__module__ == function.__module__ and found not in functions:
                functions.append(found)
            if is_changed:
                fault = "changes a variable that is no part of the state: no snapshot has it. Take an attribute of self"
            elif isinstance(found, (BuiltinFunctionType, FunctionType, MethodType)) and (
                found in _ANOTHER_EACH_TIME or isinstance(getattr(found, "__self__", None), random.Random)
            ):
                fault = (
                    f"uses {found.__name__}(), which gives each node another value, and so another state. Take "
                    "self.now, self.log_time or self.random, or let the caller send the value"
                )
            else:
                continue
            place = function.__code__.co_filename, line
            warnings.warn_explicit(f"{function.__qualname__} {fault}", UserWarning, *place, function.__module__)


def _changes_unnoticed(value: Any) -> bool:
    """Whether a value of a class can change, although the package takes it for a constant."""
    if dataclasses.is_dataclass(type(value)) and not is_mutable(value):
        parts = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
        return any(map(is_mutable, parts))
    return isinstance(value, Iterator) or hasattr(type(value), "cache_info")


def _part(holder: Any, name: str) -> Any:
    """An attribute, if no code of the author or of another library runs to find it."""
    if isinstance(holder, ModuleType):
        return vars(holder).get(name)
    is_known = isinstance(holder, random.Random) or holder is datetime.date or holder is datetime.datetime
    return getattr(holder, name, None) if is_known else None


def _names(code: CodeType, names: dict[str, Any]) -> Iterator[tuple[int, Any, bool]]:
    """What a function finds by the names of its module, such as ``time.time``: the line, the value, and whether the
    function changes it, or an attribute of it."""
    line, found = code.co_firstlineno, None
    for step in dis.get_instructions(code):
        # Python 3.13 has the number in another place.
        line = getattr(step, "line_number", None) or step.starts_line or line
        # `Jobs.total += 1` first copies what it has found.
        is_changed = step.opname == "STORE_GLOBAL" or (
            isinstance(found, (ModuleType, type)) and step.opname in ("STORE_ATTR", "COPY", "DUP_TOP")
        )
        if step.opname == "LOAD_GLOBAL":
            found = names.get(step.argval)
        elif step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            found = _part(found, step.argval)
        else:
            found = None
        if found is not None or is_changed:
            yield line, found, is_changed
    for part in code.co_consts:
        if isinstance(part, CodeType):
            yield from _names(part, names)
