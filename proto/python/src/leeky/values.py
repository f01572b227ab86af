"""Commands, queries and their results as JSON, so that a program in any language can send and read them.

A command is an array of its name and arguments: ``["push", "x"]``. JSON has no form for some values of Python:

==================  ==================================================
bytes               ``{"$bytes": "base64"}``
datetime            ``{"$datetime": "2026-12-24T18:00:00+00:00"}``
set                 ``{"$set": [...]}``
dict with any keys  ``{"$dict": [[key, value], ...]}``
dataclass           ``{"$type": "Job", "owner": ..., ...}``
==================  ==================================================

A tuple arrives as a list, and so does a row of SQLite.
"""

import base64
import dataclasses
import json
import re
import sqlite3
from collections.abc import Set
from datetime import datetime
from functools import lru_cache
from typing import Any

from .state import CONSTANTS, Resolve, attributes, to_json

#: How deep a value may be nested. Without this limit the stack of each node would decide which command runs.
DEPTH_MAX = 100

#: A string. The end of the text ends it too, so that a search takes no longer for an odd text.
_STRING = re.compile(rb'"(?:[^"\\]|\\.)*"?', re.DOTALL)
_ALL_BUT_BRACKETS = bytes(set(range(256)) - set(b"[]{}"))


def write(value: Any, resolve: Resolve) -> bytes:
    """Write a value as JSON. Raises ``TypeError`` or ``ValueError`` if it has no form, or could not be read."""
    text = to_json(_plain(value, DEPTH_MAX))
    if b'"$' in text or _is_deep(text):
        read(text, resolve)
    return text


def _plain(value: Any, depth: int) -> Any:
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if depth == 0:
        raise ValueError(f"a value is nested more than {DEPTH_MAX} levels deep")
    depth -= 1
    if isinstance(value, (list, tuple, sqlite3.Row)):
        return [_plain(part, depth) for part in value]
    if isinstance(value, dict):
        if all(isinstance(key, str) and not key.startswith("$") for key in value):
            return {key: _plain(part, depth) for key, part in value.items()}
        return {"$dict": [[_plain(key, depth), _plain(part, depth)] for key, part in value.items()]}
    if isinstance(value, (bytes, bytearray)):
        return {"$bytes": base64.b64encode(value).decode()}
    if isinstance(value, datetime):
        return {"$datetime": value.isoformat()}
    if isinstance(value, Set):
        # Sorted, since the order of an ordinary set is another one on each node.
        return {"$set": sorted((_plain(member, depth) for member in value), key=json.dumps)}
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = {name: _plain(part, depth) for name, part in attributes(value).items()}
        return {"$type": type(value).__qualname__, **fields}
    raise TypeError(f"a value of type {type(value).__name__} cannot be sent")


def read(text: bytes, resolve: Resolve) -> Any:
    """Read a value. Raises ``ValueError`` if the text is not one."""
    if _is_deep(text):
        raise ValueError(f"it is nested more than {DEPTH_MAX} levels deep")
    try:
        return _decoder(resolve).decode(text.decode("utf-8", "surrogatepass"))
    except (TypeError, RecursionError) as error:
        raise ValueError(str(error)) from None


def _is_deep(text: bytes) -> bool:
    """Whether brackets are left when the innermost pairs were taken away so many times."""
    if text.count(b"[") + text.count(b"{") <= DEPTH_MAX:
        return False
    brackets = _STRING.sub(b"", text).translate(bytes.maketrans(b"{}", b"[]"), _ALL_BUT_BRACKETS)
    for _ in range(DEPTH_MAX):
        before, brackets = len(brackets), brackets.replace(b"[]", b"")
        if len(brackets) == before:
            break
    return bool(brackets)


def _key(value: Any) -> Any:
    """A value that can be a key. JSON has made lists of the tuples in it."""
    if isinstance(value, list):
        return tuple(map(_key, value))
    if isinstance(value, set):
        return frozenset(value)
    if dataclasses.is_dataclass(value):
        for name, part in attributes(value).items():
            object.__setattr__(value, name, _key(part))
    return value


@lru_cache
def _decoder(resolve: Resolve) -> json.JSONDecoder:
    def special(value: dict[str, Any]) -> Any:
        if "$type" in value:
            kind = resolve(value.pop("$type"))
            if value.keys() != {field.name for field in dataclasses.fields(kind)}:
                raise ValueError(f"a {kind.__qualname__} has other fields")
            new: Any = object.__new__(kind)
            for name, part in value.items():
                object.__setattr__(new, name, part)
            return new
        if len(value) == 1:
            ((form, content),) = value.items()
            if form == "$bytes":
                return base64.b64decode(content, validate=True)
            if form == "$datetime":
                return datetime.fromisoformat(content)
            if form == "$set":
                return set(map(_key, content))
            if form == "$dict":
                return {_key(key): part for key, part in content}
        return value

    return json.JSONDecoder(object_hook=special, parse_constant=CONSTANTS.__getitem__)
