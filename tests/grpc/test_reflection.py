"""Uses a cluster from Python, through gRPC reflection and without generated code: begin, enlist, commit, get.

Usage: test_reflection.py PATH_OF_THE_VERDICT_BINARY

Serves the participant itself, and checks which calls it gets. Needs grpcio-reflection. The SDK only starts the nodes.
"""

import os
import signal
import time
from concurrent import futures

import grpc
from google.protobuf import descriptor_pool, message_factory
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from rig.cluster import Cluster
from rig.ports import free_ports
from rig.waits import wait_for


class Api:
    """The services of one node, described by reflection."""

    def __init__(self, address):
        self.channel = grpc.insecure_channel(address)
        grpc.channel_ready_future(self.channel).result(timeout=20)
        self.database = ProtoReflectionDescriptorDatabase(self.channel)
        self.pool = descriptor_pool.DescriptorPool(self.database)

    def message(self, name):
        return message_factory.GetMessageClass(self.pool.FindMessageTypeByName(f"verdict.v1.{name}"))

    def method(self, service, name):
        return self.pool.FindServiceByName(f"verdict.v1.{service}").methods_by_name[name]

    def call(self, service, name, **fields):
        method = self.method(service, name)
        request = message_factory.GetMessageClass(method.input_type)
        reply = message_factory.GetMessageClass(method.output_type)
        stub = self.channel.unary_unary(
            f"/verdict.v1.{service}/{name}",
            request_serializer=request.SerializeToString,
            response_deserializer=reply.FromString,
        )
        return stub(request(**fields), timeout=10)


class Participant:
    """Records the calls that it gets for each branch."""

    def __init__(self, address):
        self.calls = {}
        self.api = None
        self.server = grpc.server(futures.ThreadPoolExecutor(8))
        self.server.add_generic_rpc_handlers([self])
        self.server.add_insecure_port(address)
        self.server.start()

    def service(self, details):
        name = details.method.rsplit("/", 1)[1]
        method = self.api.method("Participant", name)
        request = message_factory.GetMessageClass(method.input_type)
        reply = message_factory.GetMessageClass(method.output_type)

        def handle(message, _):
            key = (message.branch.xid, message.branch.number)
            if name == "Prepare":
                no = message.payload == b"no"
                self.calls.setdefault(key, []).append("refused" if no else "prepared")
                return reply(vote=3 if no else 1)
            self.calls.setdefault(key, []).append(name)
            return reply(settlement=1)

        return grpc.unary_unary_rpc_method_handler(
            handle, request_deserializer=request.FromString, response_serializer=reply.SerializeToString
        )


def new_xid():
    """A UUIDv7: the time in milliseconds, version, variant, and random bits."""
    xid = bytearray(int(time.time() * 1000).to_bytes(6, "big") + os.urandom(10))
    xid[6] = xid[6] & 0x0F | 0x70
    xid[8] = xid[8] & 0x3F | 0x80
    return bytes(xid)


def main():
    branch = f"127.0.0.1:{free_ports(1)[0]}"
    participant = Participant(branch)
    with Cluster({"ledger": f"http://{branch}"}) as cluster:
        apis = {number: Api(address) for number, address in enumerate(cluster.addresses, 1)}
        participant.api = apis[1]
        assert "verdict.v1.Transactions" in apis[1].database.get_services()
        wait_for("a leader", lambda: apis[1].call("Operator", "ClusterStatus").cluster)

        # Each call goes to another node, because every node accepts every call.
        xid = new_xid()
        assert apis[1].call("Transactions", "Begin", xid=xid).state == 1
        debit = apis[2].message("Branch")(number=1, resource="ledger", payload=b"debit 5")
        assert len(apis[2].call("Transactions", "Enlist", xid=xid, branches=[debit]).branches) == 1
        committed = apis[3].call("Transactions", "Commit", xid=xid)
        assert committed.outcome == 1, committed
        assert apis[1].call("Transactions", "Get", xid=xid).outcome == 1
        wait_for("the participant gets the commit", lambda: participant.calls.get((xid, 1), [])[-1:] == ["Commit"])
        assert participant.calls[xid, 1][0] == "prepared"

        refused = new_xid()
        no = apis[1].message("Branch")(number=1, resource="ledger", payload=b"no")
        aborted = apis[1].call("Transactions", "Commit", xid=refused, branches=[no])
        assert aborted.outcome == 2 and aborted.reason.code == "REFUSED", aborted

        health = apis[1].channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=5)
        assert health == b"\x08\x01", f"not SERVING: {health}"
        for process in cluster.processes.values():
            process.send_signal(signal.SIGTERM)
        for process in cluster.processes.values():
            assert process.wait(timeout=20) == 0, f"exit code {process.returncode}"
    participant.server.stop(0)
    print("begin, enlist, commit, get and a refusal from Python through reflection; health; SIGTERM: ok")


if __name__ == "__main__":
    main()
