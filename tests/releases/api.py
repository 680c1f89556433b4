"""gRPC calls by a descriptor set, as a client that was generated from it makes them, and pages over HTTP."""

import functools
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from machine import PATIENCE_SECONDS, Machine


@functools.cache
def compile_descriptors(sources: Path) -> bytes:
    folder = sources / "proto/proto"
    with tempfile.NamedTemporaryFile() as output:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{folder}", f"-o{output.name}", "--include_imports"]
        subprocess.run([*protoc, *map(str, sorted(folder.rglob("*.proto")))], check=True)
        return output.read()


def connect(address: str) -> grpc.Channel:
    # A shared connection would remember that the node was down.
    return grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)])


class Api:
    def __init__(self, descriptors: bytes) -> None:
        self._pool: Any = descriptor_pool.DescriptorPool()
        for file in descriptor_pb2.FileDescriptorSet.FromString(descriptors).file:
            self._pool.Add(file)

    def message(self, name: str) -> Any:
        return message_factory.GetMessageClass(self._pool.FindMessageTypeByName(f"verdict.v1.{name}"))

    def call(
        self, address: str, method: str, *, token: str = "", seconds: float = PATIENCE_SECONDS, **fields: Any
    ) -> Any:
        """Returns the reply, or all replies of a stream."""
        found = self._pool.FindMethodByName(f"verdict.v1.{method.replace('/', '.')}")
        request = self.message(found.input_type.name)(**fields).SerializeToString()
        metadata = (("authorization", f"Bearer {token}"),) if token else ()
        with connect(address) as channel:
            path, parse = f"/verdict.v1.{method}", self.message(found.output_type.name).FromString
            if found.server_streaming:
                return list(channel.unary_stream(path, None, parse)(request, seconds, metadata))
            return channel.unary_unary(path, None, parse)(request, seconds, metadata)


def fetch(machine: Machine, node: int, path: str) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{machine.address(f'http-{node}')}{path}", timeout=PATIENCE_SECONDS) as reply:
        return str(reply.read().decode())


def enum_name(message: Any, field: str) -> str:
    return str(message.DESCRIPTOR.fields_by_name[field].enum_type.values_by_number[getattr(message, field)].name)
