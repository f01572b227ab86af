"""The messages of ``proto/``, made from the descriptors that the build has written into ``wire.bin``.

Descriptors fit every version of ``protobuf``; the modules that ``protoc`` generates fit only newer ones than their own.
"""

from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

#: The largest message in either direction: above ``MaxEntryBytes`` and the size of a batch.
MESSAGE_BYTES_MAX = 16 << 20

_pool = descriptor_pool.DescriptorPool()
for _file in descriptor_pb2.FileDescriptorSet.FromString((Path(__file__).parent / "wire.bin").read_bytes()).file:
    _pool.Add(_file)


def message(name: str) -> Any:
    """The class of a message, for example ``raft.v1.PutEntryRequest``."""
    return message_factory.GetMessageClass(_pool.FindMessageTypeByName(f"leeky.{name}"))


def numbers(enum: str, prefix: str) -> dict[str, int]:
    """The number of each value of an enum, by its name without the prefix. 0, which means "not set", is left out."""
    values = _pool.FindEnumTypeByName(f"leeky.{enum}").values
    return {value.name[len(prefix) :]: value.number for value in values if value.number}


def methods(service: str) -> dict[str, tuple[str, Any, Any, bool, bool]]:
    """Path, request, reply, and whether these are streams, of each method of a service."""
    found = _pool.FindServiceByName(f"leeky.{service}")
    return {
        method.name: (
            f"/{found.full_name}/{method.name}",
            message_factory.GetMessageClass(method.input_type),
            message_factory.GetMessageClass(method.output_type),
            method.client_streaming,
            method.server_streaming,
        )
        for method in found.methods
    }
