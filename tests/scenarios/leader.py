"""A scripted leader: it sends a participant the requests of a test, through the stream or to its endpoint."""

import contextlib
import queue
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import grpc
from verdict._rpc import _api
from verdict.types import new_xid

PATIENCE = 60


class NotAnswered(Exception):
    pass


def request(payload, resource="own"):
    stamp = {"cluster": b"c" * 16, "incarnation": 1, "term": 5}
    branch = {"xid": new_xid().bytes, "number": 1}
    return {"stamp": stamp, "branch": branch, "resource": resource, "payload": payload.encode()}


def stamped(fields, **stamp):
    return {**fields, "stamp": {**fields["stamp"], **stamp}}


class Leader:
    def __init__(self, stack, endpoint):
        _, up, self.down = _api.method("Branches", "Attach")
        attach = grpc.stream_stream_rpc_method_handler(self.attach, up.FromString, self.down.SerializeToString)
        service = grpc.method_handlers_generic_handler("verdict.v1.Branches", {"Attach": attach})
        # Like a node, it accepts the pings of clients.
        server = grpc.server(ThreadPoolExecutor(4), [service], options=[("grpc.http2.max_ping_strikes", 0)])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        self.changed, self.replies, self.calls = threading.Condition(), [], []
        self.credit = self.first_credit = 0
        self.unanswered, self.context = {}, None
        self.channel = stack.enter_context(grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)]))
        server.start()
        stack.callback(server.stop, None)

    def is_attached(self):
        return self.context is not None and self.context.is_active()

    def attach(self, frames, context):
        hello = next(frames)
        with self.changed:
            # Handlers run in any order, so a stream that the participant has given up may come after its successor.
            while context.is_active() and self.is_attached():
                self.changed.wait(0.01)
            if not context.is_active():
                return
            asks = self.asks = queue.Queue()
            self.context = context
            self.credit = self.first_credit = hello.credit
            # Like a node, it repeats the requests of a stream that broke by itself.
            for ask in list(self.unanswered.values()):
                self.credit -= 1
                asks.put(ask)
            self.changed.notify_all()
        threading.Thread(target=self.receive, args=[frames, context], daemon=True).start()
        yield self.down(welcome={"heartbeat_ms": PATIENCE * 1000}, credit=10**6)
        while context.is_active():
            with contextlib.suppress(queue.Empty):
                yield self.down(asks=[asks.get(timeout=0.1), *[asks.get() for _ in range(asks.qsize())]])

    def receive(self, frames, context):
        with contextlib.suppress(grpc.RpcError):
            for frame in frames:
                with self.changed:
                    self.credit += frame.credit if context is self.context else 0
                    self.changed.notify_all()
                for reply in frame.replies:
                    if self.unanswered.pop(reply.id, None) is None:
                        continue
                    if reply.HasField("not_answered"):
                        self.replies[reply.id].set_exception(NotAnswered(reply.not_answered.text))
                    else:
                        self.replies[reply.id].set_result(getattr(reply, reply.WhichOneof("body")))

    def break_stream(self):
        with self.changed:
            self.context.cancel()
            self.context, self.credit = None, 0
            self.unanswered.clear()

    def ask(self, kind, fields):
        with self.changed:
            assert self.changed.wait_for(lambda: self.credit > 0, PATIENCE), (
                f"the stream gives no credit: attached {self.is_attached()}, {len(self.unanswered)} unanswered"
            )
            self.credit -= 1
            self.replies.append(Future())
            number = len(self.replies) - 1
            ask = self.unanswered[number] = {"id": number, kind: fields}
            self.asks.put(ask)
            return self.replies[-1]

    def call(self, kind, fields):
        path, asked, reply = _api.method("Participant", kind.title().replace("_", ""))
        # gRPC cancels a call that is garbage.
        self.calls.append(
            self.channel.unary_unary(path, asked.SerializeToString, reply.FromString).future(asked(**fields))
        )
        return self.calls[-1]

    def sync(self, resource="own"):
        """Returns when the participant has taken the earlier requests, and has answered Recover."""
        for send in (self.ask, self.call):
            send("recover", {"resource": resource}).result(PATIENCE)
