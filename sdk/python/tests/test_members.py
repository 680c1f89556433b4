"""A client learns the members from replies, and goes on when its configured node is gone."""

import unittest
from concurrent.futures import ThreadPoolExecutor

import grpc
from verdict._rpc import _api
from verdict._rpc._calls import Calls, Router, run
from verdict._rpc._channels import Channels


class Members(unittest.TestCase):
    def serve(self, number: int, members: str) -> tuple[grpc.Server, str]:
        def status(_request: bytes, context: grpc.ServicerContext) -> bytes:
            context.send_initial_metadata([("verdict-members", members)])
            return _api.message("ClusterStatusResponse")(node=number).SerializeToString()

        methods = {"ClusterStatus": grpc.unary_unary_rpc_method_handler(status)}
        handler = grpc.method_handlers_generic_handler("verdict.v1.Operator", methods)
        server = grpc.server(ThreadPoolExecutor(1), [handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self.addCleanup(server.stop, None)
        return server, f"127.0.0.1:{port}"

    def test_a_client_outlives_its_configured_node(self) -> None:
        _, added = self.serve(2, "")
        first, seed = self.serve(1, added)
        calls = Calls(Channels(None, None, is_async=False), Router([seed]), 20)
        self.addCleanup(calls.channels.close)
        request = _api.message("ClusterStatusRequest")()
        self.assertEqual(run(calls.call("Operator", "ClusterStatus", request)).node, 1)
        first.stop(None).wait()
        self.assertEqual(run(calls.call("Operator", "ClusterStatus", request)).node, 2)


if __name__ == "__main__":
    unittest.main(argv=["test_members"])
