"""The state of a program in memory: a command can be taken back, and the whole can be written down and read.

The lists, dicts and sets of a state are of the classes below, which note how to undo each change. So a command that
fails costs as much as what it has changed, however large the state is. Within a command the author works with ordinary
containers, too: those that the command puts into the state are replaced when it ends.
"""

from __future__ import annotations

import base64
import dataclasses
import heapq
import importlib.util
import itertools
import json
import math
import sys
import threading
from collections.abc import Iterable, Iterator, MutableSet, Set
from contextlib import suppress
from datetime import datetime, timezone
from functools import cache, cached_property
from logging import Logger
from types import MemberDescriptorType, ModuleType
from typing import Any, Callable, NoReturn
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from .errors import Refused

#: Finds a dataclass by its name, or raises ``ValueError``.
Resolve = Callable[[str], type]

#: How deep tuples may be nested within each other. Lists, dicts and objects have no such limit.
TUPLE_DEPTH_MAX = 100

_NOTHING = object()

#: Numbers that JSON does not know. Python finds a NaN in a list only if it is the same object, so there is but one.
CONSTANTS = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}

QUERY_CHANGES = "a @query has tried to change the state: mark it as @command"


class Journal:
    """The changes by one command."""

    def __init__(self) -> None:
        #: Function, container and further arguments that take back each change; the latest is last.
        self.undo: list[tuple[Any, ...]] = []
        #: Values that the command has put into the state: the container, the place in it, the value.
        self.placed: list[tuple[Any, Any, Any]] = []
        #: Changes whose values are not in `placed` yet. Some stay if the stack ends on the way there.
        self.unplaced = 0

    def roll_back(self) -> None:
        """Take back all changes."""
        in_disorder = {}
        while self.undo:
            function, *arguments = self.undo.pop()
            if function(*arguments) is _IN_DISORDER:
                in_disorder[id(arguments[0])] = arguments[0]
        for container in in_disorder.values():
            container._sort()

    def settle(self, resolve: Resolve) -> None:
        """Replace the ordinary containers that were put into the state.

        Raises ``TypeError`` for a value that cannot be part of a state.
        """
        if self.unplaced:
            raise RecursionError("the stack ended while the state was changed")
        replaced: dict[int, tuple[Any, Any]] = {}
        # The list grows meanwhile, by the values within those that are replaced.
        for owner, place, value in self.placed:
            try:
                new = _settled(value, self.placed, replaced, resolve)
            except TypeError as error:
                # No line of the author's is in the traceback.
                raise TypeError(f"{error}. It was put at {place!r}") from None
            if new is not value and owner is not None:
                _replace(owner, place, value, new)


class Query:
    """Refuses the changes by a query, before anything is touched."""

    def __init__(self, program: Any) -> None:
        self.program = program
        #: The first change that was refused. The author's code may have caught the exception.
        self.refusal: Refused | None = None
        #: Dataclass objects that the query has made, by their ids.
        self._own: dict[int, Any] = {}
        self._in_state: set[int] | None = None

    def refuse(self) -> NoReturn:
        self.refusal = self.refusal or Refused(QUERY_CHANGES)
        raise self.refusal

    def check(self, owner: Any) -> None:
        """Refuse to change the attributes of an object in the state."""
        if owner is self.program:
            self.refuse()
        if id(owner) in self._own:
            return
        if dataclasses.is_dataclass(owner) and (attributes(owner) or not dataclasses.fields(owner)):
            # Either it is in the state, or the query has copied it.
            if self._in_state is None:
                self._in_state = {id(container) for container in _containers(self.program)}
            if id(owner) in self._in_state:
                self.refuse()
        self._own[id(owner)] = owner


class _Thread(threading.local):
    journal: Journal | None = None
    query: Query | None = None


_thread = _Thread()


def record(journal: Journal | None, query: Query | None = None) -> None:
    """Note all changes by this thread in the journal. With ``None`` containers of the state refuse to be changed."""
    _thread.journal, _thread.query = journal, query


def _changes() -> Journal:
    """The journal of the running command.

    The stack may end anywhere. But no method below calls deeper than this function between noting a change and making
    it, so who calls it first leaves none half done.
    """
    journal = _thread.journal
    if journal is None:
        if _thread.query is not None:
            _thread.query.refuse()
        raise RuntimeError("the state of a replicated program can change only while a command runs")
    return journal


def _containers(program: Any) -> Iterator[Any]:
    """All containers in the state of a program, and all dataclass objects."""
    seen: dict[int, Any] = {}
    waiting = list(vars(program).values())
    while waiting:
        value = waiting.pop()
        kind = type(value)
        if kind in _LEAVES or id(value) in seen:
            continue
        if kind is tuple or kind is StateList or kind is StateSet:
            waiting.extend(value)
        elif kind is StateDict:
            waiting.extend(value)
            waiting.extend(value.values())
        elif dataclasses.is_dataclass(kind):
            waiting.extend(attributes(value).values())
        else:
            continue
        seen[id(value)] = value
        yield value


class StateList(list[Any]):
    """A list in the state."""

    __slots__ = ()

    def __new__(cls, content: Any = ()) -> Any:
        # `dataclasses.asdict` copies a list by calling its type. A copy is not in the state.
        return list(content)

    @classmethod
    def of(cls, content: Any = ()) -> StateList:
        new = list.__new__(cls)
        list.extend(new, content)
        return new

    def _place(self, first: int) -> None:
        placed = _changes().placed
        placed.extend((self, place, self[place]) for place in range(first, len(self)) if _is_new(self[place]))

    def _note_all(self) -> None:
        _changes().undo.append((list.__setitem__, self, slice(None), self[:]))

    def append(self, value: Any) -> None:
        journal = _changes()
        journal.undo.append((list.pop, self))
        if _is_new(value):
            journal.placed.append((self, len(self), value))
        list.append(self, value)

    def extend(self, values: Iterable[Any]) -> None:
        length = len(self)
        journal = _changes()
        journal.undo.append((list.__delitem__, self, slice(length, None)))
        journal.unplaced += 1
        try:
            list.extend(self, _ordered(values))
        finally:
            self._place(length)
            journal.unplaced -= 1

    def __iadd__(self, values: Iterable[Any]) -> StateList:  # type: ignore[misc]
        self.extend(values)
        return self

    def __imul__(self, times: Any) -> StateList:  # type: ignore[misc]
        self[:] = self[:] * times
        return self

    def insert(self, place: Any, value: Any) -> None:
        length = len(self)
        place = max(place + length, 0) if place < 0 else min(place, length)
        journal = _changes()
        list.insert(self, place, value)  # First, because it fails if the place is no integer.
        journal.undo.append((list.pop, self, place))
        journal.placed.append((self, place, value))

    def pop(self, place: Any = -1) -> Any:
        journal = _changes()
        length = len(self)
        value = list.pop(self, place)
        journal.undo.append((list.insert, self, place + length if place < 0 else place, value))
        return value

    def remove(self, value: Any) -> None:
        self.pop(self.index(value))

    def clear(self) -> None:
        del self[:]

    def __setitem__(self, place: Any, value: Any) -> None:
        journal = _changes()
        if isinstance(place, slice):
            self._note_all()
            journal.unplaced += 1
            try:
                list.__setitem__(self, place, _ordered(value))
            finally:
                self._place(0)
                journal.unplaced -= 1
        else:
            journal.undo.append((list.__setitem__, self, place, self[place]))
            journal.placed.append((self, place, value))
            list.__setitem__(self, place, value)

    def __delitem__(self, place: Any) -> None:
        if isinstance(place, slice):
            self._note_all()
            list.__delitem__(self, place)
        else:
            self.pop(place)

    def reverse(self) -> None:
        self._note_all()
        list.reverse(self)

    def sort(self, **how: Any) -> None:
        self._note_all()
        list.sort(self, **how)

    def __reduce_ex__(self, _protocol: Any) -> Any:
        # A copy is not in the state.
        return list, (self[:],)


#: The answer of a function that has put a key back behind keys that were younger.
_IN_DISORDER = object()

_next_place = itertools.count()


class StateDict(dict[Any, Any]):
    """A dict in the state."""

    #: For each key a number that grows with its place: so a key that comes back finds its place again. ``None`` until
    #: the first key is removed.
    __slots__ = ("_places",)
    _places: dict[Any, int] | None

    def __new__(cls, content: Any = ()) -> Any:
        # See `StateList`.
        return dict(content)

    @classmethod
    def of(cls, content: Any = ()) -> StateDict:
        new = dict.__new__(cls)
        dict.update(new, content)
        new._places = None
        return new

    def __setitem__(self, key: Any, value: Any) -> None:
        journal = _changes()
        old = dict.get(self, key, _NOTHING)
        if old is _NOTHING:
            journal.undo.append((StateDict._forget, self, key))
            if self._places is not None:
                self._places[key] = next(_next_place)
            if _is_new(key):
                journal.placed.append((None, None, key))
        else:
            journal.undo.append((dict.__setitem__, self, key, old))
        if _is_new(value):
            journal.placed.append((self, key, value))
        dict.__setitem__(self, key, value)

    def _forget(self, key: Any) -> None:
        dict.__delitem__(self, key)
        if self._places is not None:
            del self._places[key]

    def _bring_back(self, key: Any, value: Any, place: int) -> Any:
        places = self._places
        assert places is not None
        is_last = not self or places[next(reversed(self))] < place
        dict.__setitem__(self, key, value)
        places[key] = place
        return None if is_last else _IN_DISORDER

    def _sort(self) -> None:
        assert self._places is not None
        items = sorted(self.items(), key=lambda item: self._places[item[0]])  # type: ignore[index]
        dict.clear(self)
        dict.update(self, items)

    def pop(self, key: Any, *default: Any) -> Any:
        journal = _changes()
        if key not in self:
            return dict.pop(self, key, *default)
        if self._places is None:
            self._places = dict(zip(self, _next_place))
        journal.undo.append((StateDict._bring_back, self, key, self[key], self._places.pop(key)))
        return dict.pop(self, key)

    def __delitem__(self, key: Any) -> None:
        self.pop(key)

    def popitem(self) -> tuple[Any, Any]:
        _changes()
        for key in reversed(self):
            return key, self.pop(key)
        return dict.popitem(self)

    def clear(self) -> None:
        _changes().undo.append((StateDict._refill, self, dict(self), self._places))
        dict.clear(self)
        self._places = None

    def _refill(self, content: dict[Any, Any], places: dict[Any, int] | None) -> None:
        dict.update(self, content)
        self._places = places

    fromkeys = staticmethod(dict.fromkeys)  # type: ignore[assignment]

    def setdefault(self, key: Any, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def update(self, *others: Any, **named: Any) -> None:
        for key, value in dict(*others, **named).items():
            self[key] = value

    def __ior__(self, other: Any) -> StateDict:  # type: ignore[misc]
        self.update(other)
        return self

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return dict, (dict(self),)


class OrderedSet(MutableSet):  # type: ignore[type-arg]
    """A set whose members keep the order in which they came: an ordinary set has another on each node.

    What is calculated from a set in the state is of this class.
    """

    __slots__ = ("_members",)

    def __init__(self, members: Iterable[Any] = ()) -> None:
        self._members: dict[Any, None] = dict.fromkeys(_ordered(members))

    @classmethod
    def _from_iterable(cls, members: Iterable[Any]) -> Any:
        return OrderedSet(members)

    def __contains__(self, member: Any) -> bool:
        return member in self._members

    def __iter__(self) -> Iterator[Any]:
        return iter(self._members)

    def __len__(self) -> int:
        return len(self._members)

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def add(self, member: Any) -> None:
        if member not in self._members:
            self._members[member] = None

    def discard(self, member: Any) -> None:
        self._members.pop(member, None)

    def pop(self) -> Any:
        return self._members.popitem()[0]

    def clear(self) -> None:
        self._members.clear()

    def __or__(self, other: Iterable[Any]) -> Any:
        return MutableSet.__or__(self, _ordered(other))

    def __xor__(self, other: Iterable[Any]) -> Any:
        return MutableSet.__xor__(self, _ordered(other))

    # Those of the base class would take the order of the other set.
    __ror__, __rxor__ = __or__, __xor__

    def __and__(self, other: Any) -> Any:
        return OrderedSet(member for member in self if member in other) if isinstance(other, Set) else NotImplemented

    __rand__ = __and__

    def __rsub__(self, other: Any) -> Any:
        return OrderedSet(member for member in _ordered(other) if member not in self)

    def __ior__(self, other: Any) -> Any:  # type: ignore[misc]
        return MutableSet.__ior__(self, _ordered(other))

    def __ixor__(self, other: Any) -> Any:  # type: ignore[misc]
        return MutableSet.__ixor__(self, _ordered(other))

    def copy(self) -> Any:
        return OrderedSet(self)

    def union(self, *others: Iterable[Any]) -> Any:
        return OrderedSet(itertools.chain(self, *map(_ordered, others)))

    def intersection(self, *others: Iterable[Any]) -> Any:
        kept = set(self).intersection(*others)
        return OrderedSet(member for member in self if member in kept)

    def difference(self, *others: Iterable[Any]) -> Any:
        kept = set(self).difference(*others)
        return OrderedSet(member for member in self if member in kept)

    def symmetric_difference(self, other: Iterable[Any]) -> Any:
        return self ^ OrderedSet(other)

    def issubset(self, other: Iterable[Any]) -> bool:
        return set(self).issubset(other)

    def issuperset(self, other: Iterable[Any]) -> bool:
        return set(self).issuperset(other)

    def update(self, *others: Iterable[Any]) -> None:
        for member in self.union(*others):
            self.add(member)

    def difference_update(self, *others: Iterable[Any]) -> None:
        for member in self - self.difference(*others):
            self.discard(member)

    def intersection_update(self, *others: Iterable[Any]) -> None:
        for member in self - self.intersection(*others):
            self.discard(member)

    def symmetric_difference_update(self, other: Iterable[Any]) -> None:
        self ^= OrderedSet(other)


class StateSet(OrderedSet):
    """A set in the state."""

    __slots__ = ()

    def __init__(self, members: Iterable[Any] = ()) -> None:
        self._members = StateDict.of(dict.fromkeys(_ordered(members)))

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return OrderedSet, (list(self),)


def _ordered(values: Any) -> Any:
    """The values, in an order that is the same on all nodes if they are an ordinary set."""
    # Nothing but the members themselves gives them one.
    return OrderedSet(sorted(values, key=_text)) if isinstance(values, (set, frozenset)) else values


def _text(member: Any) -> str:
    """A text by which members of a set are sorted. That of an object may not have its address."""
    if type(member) is tuple:
        return f"({', '.join(map(_text, member))})"
    if dataclasses.is_dataclass(member):
        return f"{type(member).__qualname__}({', '.join(map(_text, attributes(member).values()))})"
    return repr(member)


_LEAVES = frozenset((type(None), bool, int, float, str, bytes))
_SETTLED = _LEAVES | {StateList, StateDict, StateSet}


def _is_new(value: Any) -> bool:
    return type(value) not in _SETTLED


def _settled(
    value: Any, placed: list[Any], replaced: dict[int, tuple[Any, Any]], resolve: Resolve, depth: int = 0
) -> Any:
    """The value itself if it may stay in the state, else its replacement. What is in it is added to ``placed``."""
    kind = type(value)
    if kind in _SETTLED:
        return value
    if id(value) in replaced:
        return replaced[id(value)][1]
    new = value
    if kind is tuple:
        if depth == TUPLE_DEPTH_MAX:
            raise TypeError(f"tuples in the state may be nested {TUPLE_DEPTH_MAX} levels deep: take lists")
        parts = [_settled(part, placed, replaced, resolve, depth + 1) for part in value]
        if any(part is not old for part, old in zip(parts, value)):
            new = tuple(parts)
    elif kind is list:
        new = StateList.of(value)
        placed.extend((new, place, part) for place, part in enumerate(value) if _is_new(part))
    elif kind is dict:
        new = StateDict.of(value)
        placed.extend((new, key, part) for key, part in value.items() if _is_new(part))
        placed.extend((None, None, key) for key in value if _is_new(key))
    elif kind is set or kind is OrderedSet:
        new = StateSet(value)
        placed.extend((None, None, member) for member in new if _is_new(member))
    elif kind is datetime:
        # The rules of a time zone may be others on another node.
        new = value.astimezone(timezone.utc) if value.tzinfo else value
    elif dataclasses.is_dataclass(kind):
        if resolve(kind.__qualname__) is not kind:
            raise TypeError(
                f"{kind.__qualname__} in the state is not the class that the program's module knows by that name"
            )
        note_attributes(kind)
        placed.extend((value, name, part) for name, part in attributes(value).items() if _is_new(part))
    else:
        raise TypeError(
            f"a value of type {kind.__name__} cannot be in the state: use None, bool, int, float, str, bytes, "
            "datetime, list, tuple, dict, set and dataclasses"
        )
    # The old value is kept too, so that no other object gets its id meanwhile.
    replaced[id(value)] = value, new
    return new


def _replace(owner: Any, place: Any, old: Any, new: Any) -> None:
    if type(owner) is StateList:
        if not (-len(owner) <= place < len(owner) and owner[place] is old):
            # It was moved within the list, or is there no more.
            for place, value in enumerate(owner):
                if value is old:
                    list.__setitem__(owner, place, new)
        else:
            list.__setitem__(owner, place, new)
    elif type(owner) is StateDict:
        if dict.get(owner, place) is old:
            dict.__setitem__(owner, place, new)
    elif getattr(owner, place, None) is old:
        object.__setattr__(owner, place, new)


# ---- attributes of dataclasses and of the program itself ----


def attributes(value: Any) -> dict[str, Any]:
    """All attributes of a dataclass object, those in slots too."""
    found = {name: getattr(value, name) for name in _slots(type(value)) if hasattr(value, name)}  # type: ignore[arg-type]
    found.update(getattr(value, "__dict__", ()))
    return found


@cache
def _slots(kind: Any) -> list[str]:
    names = [field.name for field in dataclasses.fields(kind)]
    return [name for name in names if type(getattr(kind, name, None)) is MemberDescriptorType]


def note_attribute(owner: Any, name: str) -> None:
    """Note the value of an attribute that is about to change."""
    journal = _thread.journal
    if journal is None:
        if _thread.query is not None:
            _thread.query.check(owner)
        elif "_leeky_entry" in getattr(owner, "__dict__", ()):
            _changes()  # refuses: a thread of the author's changes a program that is served
    else:
        old = getattr(owner, "__dict__", {}).get(name, _NOTHING)
        if type(getattr(type(owner), name, None)) is MemberDescriptorType:  # in __slots__
            old = getattr(owner, name, _NOTHING)
        if old is _NOTHING:
            journal.undo.append((_forget_attribute, owner, name))
        else:
            journal.undo.append((object.__setattr__, owner, name, old))


def place_attribute(owner: Any, name: str, value: Any) -> None:
    """Note a new value of an attribute."""
    journal = _thread.journal
    # The attribute is set already, and a call of `_is_new` could overflow the stack.
    if journal is not None and type(value) not in _SETTLED:
        journal.placed.append((owner, name, value))


def _forget_attribute(owner: Any, name: str) -> None:
    with suppress(AttributeError):
        object.__delattr__(owner, name)


def _restore_attributes(owner: Any, old: dict[str, Any]) -> None:
    """Give an object the attributes that it had, in the old order."""
    getattr(owner, "__dict__", {}).clear()
    for name, value in old.items():
        object.__setattr__(owner, name, value)


def is_mutable(value: Any) -> bool:
    """Whether a value that belongs to a class can change, and would change for all objects of that class."""
    if type(value) is tuple:
        return any(map(is_mutable, value))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return not type(value).__dataclass_params__.frozen  # type: ignore[attr-defined]
    hash_function: Any = type(value).__hash__
    if hash_function is not object.__hash__:
        return hash_function is None
    is_part_of_class = callable(value) or hasattr(type(value), "__get__")
    return hasattr(value, "__dict__") and not is_part_of_class and not isinstance(value, (ModuleType, Logger))


def mutable_values(kind: type) -> dict[str, Any]:
    """The values of a class that can change. Neither a journal nor a snapshot has them."""
    found: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        for name, value in vars(base).items():
            if isinstance(value, cached_property):
                raise TypeError(
                    f"{base.__name__}.{name} cannot be a cached_property: a node that starts anew would calculate it "
                    "anew, and the others would not. Make it a property"
                )
            found.pop(name, None)
            if not name.startswith("__") and is_mutable(value):
                found[name] = value
    return found


@cache
def note_attributes(kind: type) -> None:
    """Let the objects of a dataclass note their changes."""
    for name in mutable_values(kind):
        raise TypeError(f"{kind.__name__}.{name} belongs to the class and can change, so it is no part of the state")
    if getattr(kind.__setattr__, "notes", False) or kind.__dataclass_params__.frozen:  # type: ignore[attr-defined]
        return
    set_attribute, delete_attribute = kind.__setattr__, kind.__delattr__

    def __setattr__(self: Any, name: str, value: Any) -> None:
        note_attribute(self, name)
        set_attribute(self, name, value)  # type: ignore[call-arg]
        place_attribute(self, name, value)

    def __delattr__(self: Any, name: str) -> None:
        note_attribute(self, name)
        if _thread.journal is not None:
            _thread.journal.undo.append((_restore_attributes, self, attributes(self)))
        delete_attribute(self, name)  # type: ignore[call-arg]

    __setattr__.notes = True  # type: ignore[attr-defined]
    kind.__setattr__ = __setattr__  # type: ignore[assignment]
    kind.__delattr__ = __delattr__  # type: ignore[assignment]


def note_heaps() -> None:
    """Let the functions of ``heapq`` note their changes.

    They are written in C, and change a list without its methods. Python has the same functions in Python: those serve
    lists in the state, also in modules that have imported the others by name.
    """
    if hasattr(heapq, "_leeky"):
        return
    spec = importlib.util.find_spec("heapq")
    assert spec is not None and spec.loader is not None
    in_python = importlib.util.module_from_spec(spec)
    in_c = sys.modules.get("_heapq")
    sys.modules["_heapq"] = None  # type: ignore[assignment]
    try:
        spec.loader.exec_module(in_python)
    finally:
        del sys.modules["_heapq"]
        if in_c is not None:
            sys.modules["_heapq"] = in_c

    def either(fast: Any, noting: Any) -> Any:
        return lambda heap, *rest: (noting if type(heap) is StateList else fast)(heap, *rest)

    functions = {name: getattr(heapq, name) for name in dir(heapq) if name.startswith("heap")}
    new = {id(function): either(function, getattr(in_python, name)) for name, function in functions.items()}
    for module in list(sys.modules.values()):
        for name, value in list(getattr(module, "__dict__", {}).items()):
            if id(value) in new and module is not in_c:
                setattr(module, name, new[id(value)])
    heapq._leeky = True  # type: ignore[attr-defined]


# ---- snapshots ----

#: An int of more bits is written in hexadecimal: Python refuses to write or read decimal ones of more than 4300 digits.
_DECIMAL_BITS_MAX = 4096


#: So many values are written at once.
_VALUES_PER_PIECE = 20_000

_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def to_json(value: Any) -> bytes:
    """Write JSON in which every text stays the same. As escapes, two surrogates would be read as one character."""
    return _encode(value).encode("utf-8", "surrogatepass")


def write(state: dict[str, Any]) -> Iterator[bytes]:
    """Write down a state, in pieces.

    The text is a JSON array with one array for each container. Within them ``[7]`` means the container of that number:
    so what two places share is shared after reading, too, and the depth of the state has no limit.
    """
    containers: list[Any] = [StateDict.of(state)]
    numbers: dict[int, int] = {}

    def written(value: Any) -> Any:
        kind = type(value)
        if kind is int and value.bit_length() > _DECIMAL_BITS_MAX:
            return ["int", hex(value)]
        if kind is bytes:
            return ["bytes", base64.b64encode(value).decode()]
        if kind is datetime:
            return ["datetime", *_write_date(value)]
        if kind in _LEAVES:
            return value
        if kind is tuple:
            return ["tuple", *map(written, value)]
        if id(value) not in numbers:
            numbers[id(value)] = len(containers)
            containers.append(value)
        return [numbers[id(value)]]

    lines: list[Any] = []
    before, count = b"[", 0
    for container in containers:
        if count > _VALUES_PER_PIECE:
            yield before + to_json(lines)[1:-1]
            before, count = b",", 0
            lines.clear()
        kind = type(container)
        if kind is StateList:
            lines.append(["list", *map(written, container)])
        elif kind is StateSet:
            lines.append(["set", *map(written, container)])
        elif kind is StateDict:
            lines.append(["dict", *(written(part) for item in container.items() for part in item)])
        else:
            fields = {name: written(value) for name, value in attributes(container).items()}
            lines.append(["object", kind.__qualname__, fields])
        count += len(lines[-1])
    yield before + to_json(lines)[1:]


def read(text: bytes, resolve: Resolve) -> dict[str, Any]:
    """Read what :func:`write` wrote. No code of its sender runs. Raises an ``Exception`` if it is damaged."""
    lines = json.loads(text, parse_constant=CONSTANTS.__getitem__)
    journal = Journal()
    containers = [_empty(line, resolve, journal) for line in lines]

    def value(written: Any) -> Any:
        if type(written) is not list:
            return written
        kind, *parts = written
        if kind == "tuple":
            return tuple(map(value, parts))
        if kind == "bytes":
            return base64.b64decode(parts[0], validate=True)
        if kind == "datetime":
            return _read_date(*parts)
        if kind == "int":
            return int(parts[0], 16)
        return containers[range(len(containers))[kind]]

    # Objects first: they may be keys of dicts, and a key is found by its attributes.
    for container, line in zip(containers, lines):
        if line[0] == "object":
            for name, written in line[2].items():
                object.__setattr__(container, name, value(written))
    for container, (kind, *parts) in zip(containers, lines):
        if kind == "list":
            list.extend(container, map(value, parts))
        elif kind == "set":
            dict.update(container._members, dict.fromkeys(map(value, parts)))
        elif kind == "dict":
            dict.update(container, zip(map(value, parts[::2]), map(value, parts[1::2])))
    journal.settle(resolve)
    return dict(containers[0])


def _write_date(date: datetime) -> list[Any]:
    """The arguments of :func:`_read_date`. Older versions of this package read only the first one."""
    # Keys of dicts and members of sets keep their zone. All other dates are converted to UTC.
    zone = date.tzinfo.key if isinstance(date.tzinfo, ZoneInfo) else None
    return [date.isoformat(), date.fold, zone] if date.fold or zone else [date.isoformat()]


def _read_date(text: str, fold: int = 0, zone: str | None = None) -> datetime:
    date = datetime.fromisoformat(text)
    if fold:
        date = date.replace(fold=fold)
    if zone:
        # If this machine lacks the zone, or has other rules for it, the offset in the text keeps the right moment.
        with suppress(ZoneInfoNotFoundError):
            if ZoneInfo(zone).utcoffset(date) == date.utcoffset():
                return date.replace(tzinfo=ZoneInfo(zone))
    return date


def _empty(line: list[Any], resolve: Resolve, journal: Journal) -> Any:
    if line[0] != "object":
        makers: dict[str, Callable[[], Any]] = {"list": StateList.of, "set": StateSet, "dict": StateDict.of}
        return makers[line[0]]()
    kind = resolve(line[1])
    note_attributes(kind)
    new: Any = object.__new__(kind)
    # Fields that the version of the program which wrote the snapshot did not have.
    for field in dataclasses.fields(kind):
        if field.name not in line[2] and field.default_factory is not dataclasses.MISSING:
            object.__setattr__(new, field.name, field.default_factory())
            journal.placed.append((new, field.name, getattr(new, field.name)))
        elif field.name not in line[2] and field.default is not dataclasses.MISSING:
            # As `__init__` does it: with `init=False`, the default is only an attribute of the class.
            if field.init or field.name in _slots(kind):
                object.__setattr__(new, field.name, field.default)
    return new
