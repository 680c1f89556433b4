"""The definitions of the package verdict.v1 with their comments, from the descriptors that protoc writes."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from google.protobuf import descriptor_pb2 as pb

from .source import ROOT, SourceError

IMPORT_ROOT = ROOT / "proto/proto"
PACKAGE = ".verdict.v1."

# protoc names the place of a comment by the field numbers and list indexes that lead to it in the file's descriptor.
Place = tuple[int, ...]


@dataclass
class Member:
    """A call with the types of its request and reply, a field with its type, or a value of an enum."""

    name: str
    types: list[str]
    comment: str
    number: str = ""
    oneof: str = ""


@dataclass
class Definition:
    """A service, message or enum. The name of a nested one begins with that of its message."""

    kind: str
    name: str
    comment: str
    members: list[Member]


def call_type(name: str, is_stream: bool) -> str:
    return ("stream " if is_stream else "") + name.removeprefix(PACKAGE)


def element_type(field: pb.FieldDescriptorProto) -> str:
    return field.type_name.removeprefix(PACKAGE) or field.Type.Name(field.type).removeprefix("TYPE_").lower()


def field_type(field: pb.FieldDescriptorProto, message: pb.DescriptorProto) -> str:
    # protoc turns a map into a list of a nested message.
    for nested in message.nested_type:
        if nested.options.map_entry and field.type_name.endswith(f".{nested.name}"):
            return f"map<{', '.join(map(element_type, nested.field))}>"
    if field.label == field.LABEL_REPEATED:
        return f"repeated {element_type(field)}"
    return f"optional {element_type(field)}" if field.proto3_optional else element_type(field)


class File:
    def __init__(self, file: pb.FileDescriptorProto) -> None:
        self.file = file
        self.comments = {tuple(each.path): each.leading_comments for each in file.source_code_info.location}

    def definitions(self) -> Iterator[Definition]:
        for index, service in enumerate(self.file.service):
            yield self.service(service, (self.file.SERVICE_FIELD_NUMBER, index))
        for index, enum in enumerate(self.file.enum_type):
            yield self.enum(enum, (self.file.ENUM_TYPE_FIELD_NUMBER, index), "")
        for index, message in enumerate(self.file.message_type):
            yield from self.messages(message, (self.file.MESSAGE_TYPE_FIELD_NUMBER, index), "")

    def service(self, service: pb.ServiceDescriptorProto, place: Place) -> Definition:
        members = []
        for index, call in enumerate(service.method):
            request = call_type(call.input_type, call.client_streaming)
            reply = call_type(call.output_type, call.server_streaming)
            comment = self.comments[(*place, service.METHOD_FIELD_NUMBER, index)]
            members.append(Member(call.name, [request, reply], comment))
        return Definition("service", service.name, self.comments[place], members)

    def enum(self, enum: pb.EnumDescriptorProto, place: Place, prefix: str) -> Definition:
        members = [
            Member(value.name, [], self.comments[(*place, enum.VALUE_FIELD_NUMBER, index)], str(value.number))
            for index, value in enumerate(enum.value)
        ]
        return Definition("enum", prefix + enum.name, self.comments[place], members)

    def messages(self, message: pb.DescriptorProto, place: Place, prefix: str) -> Iterator[Definition]:
        """The message, and what is nested in it."""
        name, members = prefix + message.name, []
        for index, field in enumerate(message.field):
            # protoc gives each optional field a oneof of its own.
            is_in_oneof = field.HasField("oneof_index") and not field.proto3_optional
            oneof = message.oneof_decl[field.oneof_index].name if is_in_oneof else ""
            comment = self.comments[(*place, message.FIELD_FIELD_NUMBER, index)]
            members.append(Member(field.name, [field_type(field, message)], comment, str(field.number), oneof))
        yield Definition("message", name, self.comments[place], members)
        for index, enum in enumerate(message.enum_type):
            yield self.enum(enum, (*place, message.ENUM_TYPE_FIELD_NUMBER, index), f"{name}.")
        for index, nested in enumerate(message.nested_type):
            if not nested.options.map_entry:
                yield from self.messages(nested, (*place, message.NESTED_TYPE_FIELD_NUMBER, index), f"{name}.")


def read_definitions() -> list[Definition]:
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "descriptors")
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "--include_source_info", f"-I{IMPORT_ROOT}", f"-o{output}"]
        result = subprocess.run([*protoc, *IMPORT_ROOT.glob("verdict/v1/*.proto")], capture_output=True, text=True)
        if result.returncode:
            raise SourceError(f"protoc failed: {result.stderr}")
        files = pb.FileDescriptorSet.FromString(output.read_bytes()).file
    return [definition for file in files for definition in File(file).definitions()]
