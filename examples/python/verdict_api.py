"""The API of Verdict, made from verdict.proto at run time. Needs grpcio-tools.

A larger program generates the same two modules once: python -m grpc_tools.protoc --help
"""

import json
import os
import sys
import time
from pathlib import Path

import grpc

# Not as verdict/v1/verdict.proto: the modules would be in a package `verdict`, which is also the name of the SDK.
sys.path.append(str(Path(__file__).parents[2] / "proto/proto/verdict/v1"))
pb, services = grpc.protos_and_services("verdict.proto")

# Every call may be repeated, at any node.
RETRIES = {
    "maxAttempts": 5,
    "initialBackoff": "0.5s",
    "maxBackoff": "2s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE"],
}


def connect() -> grpc.Channel:
    """Returns a channel to the nodes in VERDICT_NODES, HOST:PORT,HOST:PORT,..., with IP addresses as hosts."""
    nodes = os.environ.get("VERDICT_NODES", "127.0.0.1:7401")
    config = json.dumps({"methodConfig": [{"name": [{}], "retryPolicy": RETRIES}]})
    # Without an authority gRPC sends the whole list as one, and the nodes refuse that.
    options = [("grpc.service_config", config), ("grpc.default_authority", "verdict")]
    if "VERDICT_CA" not in os.environ:
        return grpc.insecure_channel(f"ipv4:{nodes}", options=options)
    files = [Path(os.environ[name]).read_bytes() for name in ("VERDICT_CA", "VERDICT_KEY", "VERDICT_CERT")]
    options.append(("grpc.ssl_target_name_override", os.environ["VERDICT_SERVER_NAME"]))
    return grpc.secure_channel(f"ipv4:{nodes}", grpc.ssl_channel_credentials(*files), options=options)


def new_xid() -> bytes:
    """A UUIDv7: the time in milliseconds, version, variant, and random bits."""
    xid = bytearray(int(time.time() * 1000).to_bytes(6, "big") + os.urandom(10))
    xid[6] = xid[6] & 0x0F | 0x70
    xid[8] = xid[8] & 0x3F | 0x80
    return bytes(xid)
