"""Transaction context: the headers, the middlewares, and services that enlist themselves in a caller's transaction.

Usage: python test_context.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import unittest
import uuid
from concurrent import futures

import grpc
import httpx
import verdict
from django import conf
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from google.protobuf import wrappers_pb2
from rig.cluster import Cluster
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from verdict.context import (
    AsgiMiddleware,
    GrpcInterceptor,
    GrpcServerInterceptor,
    TransactionContext,
    WsgiMiddleware,
    current,
    intercept,
)
from verdict.types import new_xid


class Headers(unittest.TestCase):
    def test_they_are_read_as_they_were_written(self):
        context = TransactionContext(new_xid(), 3)
        nested = context.call(2).call(255)
        self.assertEqual(nested.branch, 3 | 2 << 8 | 255 << 16)
        self.assertEqual(TransactionContext.read(nested.headers()), nested)
        self.assertEqual(TransactionContext.read([(b"Verdict-XID", str(nested.xid).encode()), nested.metadata()[1]]), nested)
        self.assertIsNone(TransactionContext.read({"host": "shop"}))
        for number in (0, 256):
            with self.assertRaises(ValueError):
                context.call(number)
        with self.assertRaises(ValueError):
            nested.call(1).call(1)

    def test_malformed_headers_are_refused(self):
        good = TransactionContext(new_xid(), 3).headers()
        for name, value in [
            ("verdict-branch", "0"),
            ("verdict-branch", "+3"),
            ("verdict-branch", "65536"),
            ("verdict-branch", str(1 << 32)),
            ("verdict-xid", str(uuid.uuid4())),
            ("verdict-xid", good["verdict-xid"].replace("-", "", 1)),
            ("verdict-xid", ""),
        ]:
            with self.assertRaises(ValueError, msg=f"{name}: {value}"):
                TransactionContext.read(good | {name: value})
        with self.assertRaises(ValueError):
            TransactionContext.read(good.items() - {("verdict-branch", "3")})
        with self.assertRaises(ValueError):
            TransactionContext.read([*good.items(), ("verdict-branch", "4")])


class Services(unittest.TestCase):
    """The called service adds the branch of the caller's transaction, with the demo's participants."""

    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(demo=True)
        cls.addClassCleanup(cls.cluster.stop)
        cls.client = verdict.Client(cls.cluster.addresses)
        cls.addClassCleanup(cls.client.close)

    def check(self, call):
        """`call` sends a request with a context, or without one, and returns the status code and the text."""
        with self.client.transaction() as booking:
            booking.add("seats", f"bus 9, seat {uuid.uuid4().int % 10**9}")
            first = booking.call()
            self.assertEqual(call(first), (200, "charged"))
            self.assertEqual(call(first), (200, "charged"), "repeated")
        self.assertTrue(booking.decision)
        code, text = call(booking.call())
        self.assertEqual((code, "CLOSED" in text), (409, True), "after the commit")
        code, text = call(None)
        self.assertEqual(code, 400)
        self.assertIn("belongs to no transaction: send it with the headers verdict-xid and verdict-branch", text)

    def charge(self):
        try:
            self.client.enlist("wallet", "carol, 1.00")
            return 200, "charged"
        except verdict.NoTransaction as error:
            return 400, str(error)
        except verdict.Refused as error:
            return 409, str(error)

    def test_asgi(self):
        async def charge(_):
            async with verdict.AsyncClient(self.cluster.addresses) as client:
                try:
                    await client.enlist("wallet", "carol, 1.00")
                    return PlainTextResponse("charged")
                except (verdict.NoTransaction, verdict.Refused) as error:
                    return PlainTextResponse(str(error), 400 if isinstance(error, verdict.NoTransaction) else 409)

        app = Starlette(routes=[Route("/", charge), Route("/sync", lambda _: PlainTextResponse(str(current().branch)))])
        app.add_middleware(AsgiMiddleware)

        async def get(url, **options):
            async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
                return await client.get(url, **options)

        def call(context):
            reply = asyncio.run(get("/", auth=context))
            return reply.status_code, reply.text

        self.check(call)
        context = TransactionContext(new_xid(), 3)
        self.assertEqual(asyncio.run(get("/sync", headers=context.headers())).text, "3", "in a thread of Starlette")
        self.assertEqual(asyncio.run(get("/", headers={"verdict-branch": "1"})).status_code, 400)

    def test_wsgi_with_django(self):
        def charge(_):
            code, text = self.charge()
            return HttpResponse(text, status=code)

        conf.settings.configure(ROOT_URLCONF=(path("", charge),), ALLOWED_HOSTS=["*"], SECRET_KEY="test")
        app = WsgiMiddleware(get_wsgi_application())
        with httpx.Client(transport=httpx.WSGITransport(app), base_url="http://shop") as http:

            def call(context):
                reply = http.get("/", headers=context.headers() if context else {})
                return reply.status_code, reply.text

            self.check(call)
            self.assertEqual(http.get("/", headers={"verdict-branch": "1"}).status_code, 400)

    def test_grpc(self):
        def charge(_, call):
            context = TransactionContext.read(call.invocation_metadata())
            self.client.enlist("wallet", "carol, 1.00", context=context)
            return b"charged"

        server = grpc.server(futures.ThreadPoolExecutor(1))
        handler = grpc.method_handlers_generic_handler("Shop", {"Charge": grpc.unary_unary_rpc_method_handler(charge)})
        server.add_generic_rpc_handlers([handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self.addCleanup(server.stop, None)
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel, self.client.transaction() as booking:
            call = channel.unary_unary("/Shop/Charge")
            self.assertEqual(call(b"", metadata=booking.call().metadata()), b"charged")
            call = grpc.intercept_channel(channel, GrpcInterceptor(booking.call())).unary_unary("/Shop/Charge")
            self.assertEqual(call(b""), b"charged")
            with self.assertRaises(grpc.RpcError) as failed:
                channel.unary_unary("/Shop/Charge")(b"")
            self.assertIn("belongs to no transaction", failed.exception.details())
        self.assertTrue(booking.decision)

    def test_outgoing_calls_of_httpx(self):
        app = WsgiMiddleware(lambda environ, start: start("200 OK", []) and [environ.get("HTTP_VERDICT_BRANCH", "none").encode()])
        with intercept(httpx.Client(transport=httpx.WSGITransport(app)), optional=True) as http:
            self.assertEqual(http.get("http://shop").text, "none")
            with self.client.transaction() as transaction:
                request = http.build_request("GET", "http://shop")
                self.assertEqual([http.send(request).text, http.send(request).text], ["1", "2"], "each send is a call")
                self.assertEqual(http.get("http://shop", headers=transaction.call().headers()).text, "3", "kept")
                copied = transaction.call().headers() | {"verdict-caller": "copied from a request"}
                self.assertEqual(http.get("http://shop", headers=copied).text, "5", "replaced")
            self.assertEqual(http.get("http://shop").text, "none")

    def test_a_service_numbers_its_calls(self):
        bank = WsgiMiddleware(lambda environ, start: start("200 OK", []) and [environ["HTTP_VERDICT_BRANCH"].encode()])

        def app(_, start_response):
            with intercept(httpx.Client(transport=httpx.WSGITransport(bank))) as http:
                start_response("200 OK", [])
                return [f"{http.get('http://bank').text} {http.get('http://bank').text}".encode()]

        with httpx.Client(transport=httpx.WSGITransport(WsgiMiddleware(app)), base_url="http://shop") as http:
            for _ in range(2):
                headers = TransactionContext(new_xid(), 3).headers()
                self.assertEqual(http.get("/", headers=headers).text, f"{3 + 256} {3 + 2 * 256}")

    def test_outgoing_calls_of_grpc(self):
        def reply(_, call):
            return dict(call.invocation_metadata()).get("verdict-branch", "none").encode()

        server = grpc.server(futures.ThreadPoolExecutor(1), interceptors=[GrpcServerInterceptor(self.client)])
        encode = wrappers_pb2.StringValue.SerializeToString
        handler = grpc.method_handlers_generic_handler("Shop", {"Charge": grpc.unary_unary_rpc_method_handler(reply)})
        server.add_generic_rpc_handlers([handler])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        self.addCleanup(server.stop, None)
        message = wrappers_pb2.StringValue(value="alice")
        with grpc.insecure_channel(address) as channel:
            charge = grpc.intercept_channel(channel, GrpcInterceptor(optional=True)).unary_unary("/Shop/Charge", encode)
            self.assertEqual(charge(message), b"none")
            with self.client.transaction() as transaction:
                self.assertEqual([charge(message), charge(message)], [b"1", b"2"], "each send is a call")
                self.assertEqual(charge(message, metadata=transaction.call().metadata()), b"3", "kept")
            charge = grpc.intercept_channel(channel, GrpcInterceptor()).unary_unary("/Shop/Charge", encode)
            self.assertRaises(verdict.NoTransaction, charge, message)


if __name__ == "__main__":
    unittest.main()
