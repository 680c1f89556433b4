"""The errors of mock nodes."""

from google.protobuf import any_pb2
from verdict._rpc import _api


def trailers(**fields: object) -> list[tuple[str, bytes]]:
    """Those of a node's error with this ErrorDetail."""
    detail = any_pb2.Any()
    detail.Pack(_api.message("ErrorDetail")(**fields))
    # The third field of google.rpc.Status.
    return [("grpc-status-details-bin", b"\x1a%c" % detail.ByteSize() + detail.SerializeToString())]
