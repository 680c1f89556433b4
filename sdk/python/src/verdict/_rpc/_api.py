"""The messages of Verdict's gRPC API, from the descriptors in verdict.binpb."""

import contextlib
import functools
from collections.abc import Iterable, Iterator
from importlib import resources
from typing import Any

from google.protobuf import any_pb2, descriptor_pb2, descriptor_pool, empty_pb2, message_factory
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

# A pool of its own: an application may have generated code for the same file.
_pool = descriptor_pool.DescriptorPool()
_files = descriptor_pb2.FileDescriptorSet.FromString(resources.files("verdict").joinpath("verdict.binpb").read_bytes())
for _file in _files.file:
    _pool.AddSerializedFile(_file.SerializeToString())


def _make_classes(kinds: Iterable[Any]) -> Iterator[tuple[str, Any]]:
    for kind in kinds:
        yield kind.full_name, message_factory.GetMessageClass(kind)
        yield from _make_classes(kind.nested_types)


# Made once and kept: protobuf can crash the process if threads make a class at the same time, or while it is collected.
_classes = dict(
    _make_classes(kind for file in _files.file for kind in _pool.FindFileByName(file.name).message_types_by_name.values())
)

_DETAIL = "verdict.v1.ErrorDetail"


@functools.cache
def message(name):
    """The class of a message, such as CommitRequest."""
    return _classes[f"verdict.v1.{name}"]


def enum(name):
    """The names of an enum's values by their numbers."""
    return {value.number: value.name for value in _pool.FindEnumTypeByName(f"verdict.v1.{name}").values}


@functools.cache
def value(enum_name, name):
    """The number of an enum's value."""
    return _pool.FindEnumTypeByName(f"verdict.v1.{enum_name}").values_by_name[name].number


@functools.cache
def method(service, name):
    """The path of a method, and the classes of its request and reply."""
    found = _pool.FindServiceByName(f"verdict.v1.{service}").methods_by_name[name]
    classes = [_classes[kind.full_name] for kind in (found.input_type, found.output_type)]
    return f"/verdict.v1.{service}/{name}", *classes


def error_detail(trailing_metadata):
    """What went wrong in a failed call, by its trailers. None if the error does not come from Verdict."""
    encoded = dict(trailing_metadata or ()).get("grpc-status-details-bin", b"")
    # google.rpc.Status: its third field holds the details. This spares a dependency for one message.
    with contextlib.suppress(DecodeError):
        for field in UnknownFieldSet(empty_pb2.Empty.FromString(encoded)):
            if field.field_number == 3 and isinstance(field.data, bytes):
                packed = any_pb2.Any.FromString(field.data)
                if packed.type_url.endswith(f"/{_DETAIL}"):
                    return message("ErrorDetail").FromString(packed.value)
    return None
