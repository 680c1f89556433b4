"""A participant on grpcio's server with default options, which closes a silent connection that is pinged too often.

Usage: python test_stock_server.py PATH_OF_THE_VERDICT_BINARY
"""

import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from rig.cluster import Cluster
from verdict._rpc import _api

PREPARE_SECONDS = 19


class StockServer(unittest.TestCase):
    def test_a_slow_prepare_commits(self) -> None:
        committed = threading.Event()

        def handler(name: str, **fields: int) -> Any:
            _, request, response = _api.method("Participant", name)

            def handle(_: Any, context: grpc.ServicerContext) -> Any:
                cancelled = threading.Event()
                if name == "Prepare" and context.add_callback(cancelled.set):
                    cancelled.wait(PREPARE_SECONDS)
                if name == "Commit":
                    committed.set()
                return response(**fields)

            return grpc.unary_unary_rpc_method_handler(handle, request.FromString, response.SerializeToString)

        handlers = {name: handler(name, settlement=_api.value("Settlement", "DONE")) for name in ("Commit", "Rollback")}
        handlers |= {"Prepare": handler("Prepare", vote=_api.value("Vote", "PREPARED")), "Recover": handler("Recover")}
        service = grpc.method_handlers_generic_handler("verdict.v1.Participant", handlers)
        server = grpc.server(ThreadPoolExecutor(64), [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self.addCleanup(server.stop, None)
        cluster = self.enterContext(Cluster({"slow": f"http://127.0.0.1:{port}"}))

        with cluster.client() as client, client.atomic(vote_timeout=60) as transaction:
            # One branch alone would commit in one phase.
            transaction.add("slow", b"first")
            transaction.add("slow", b"second")
        self.assertTrue(committed.wait(60))

    def test_a_saga_whose_undo_does_not_end_still_has_its_outcome(self) -> None:
        cluster = self.enterContext(Cluster({"absent": "stream"}))
        with cluster.client(deadline=3) as client:
            saga = client.saga("order 1", time_limit=1)
            saga.step("absent", {})
            status = saga.run()
        self.assertEqual((bool(status), status.state), (False, "DECIDED"))


if __name__ == "__main__":
    unittest.main()
