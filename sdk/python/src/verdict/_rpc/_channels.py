"""The connections to the nodes."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import os
import threading
import time
from collections.abc import AsyncGenerator, Callable, Iterable
from typing import Any, Literal

import grpc
import grpc.aio

from .._core._loopback import is_local_address
from ..types import Tls
from . import _api
from ._background import Background
from ._multiplexer import METHODS, CallStream, Multiplexer, failure

Purpose = Literal["calls", "streams", "probes", "holds"]
"""Each has its own channels. Those for probes and holds always block, and those for holds share no connection."""

EXPOSED_TOKEN = (
    "the token would go to {} without TLS: set VERDICT_CA and VERDICT_SERVER_NAME, or pass insecure=True to the client"
)


def _interrupted() -> grpc.RpcError:
    return failure(grpc.StatusCode.CANCELLED, "the call was interrupted")


async def _read_reply(stub: Any, request: Any, **options: Any) -> Any:
    call = stub(request, **options)
    return await call, dict(await call.initial_metadata())


async def _call_in_stream(stream: CallStream, name: str, request: Any, timeout: float) -> Any:
    body, headers = await stream.call_async(name, request, timeout)
    return _api.method("Transactions", name)[2].FromString(body), headers


class _ForkGate:
    """gRPC hangs in a forked process if another thread was in a call during the fork. So a fork waits for calls."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._running = 0
        self._is_forking = False
        if hasattr(os, "register_at_fork"):  # Not on Windows.
            os.register_at_fork(before=self._close, after_in_parent=self._open, after_in_child=self._open_in_child)

    def __enter__(self) -> None:
        with self._changed:
            while self._is_forking:
                self._changed.wait()
            self._running += 1

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._running -= 1
            if self._is_forking:
                self._changed.notify_all()

    def _close(self) -> None:
        self._changed.acquire()
        self._is_forking = True
        # A call that takes longer than this may still break the new process.
        self._changed.wait_for(lambda: self._running == 0, timeout=1)

    def _open(self) -> None:
        self._is_forking = False
        self._changed.notify_all()
        self._changed.release()

    def _open_in_child(self) -> None:
        # The other threads do not exist here.
        self._changed = threading.Condition()
        self._running, self._is_forking = 0, False


_fork_gate = _ForkGate()
_connection_numbers = itertools.count(1)
# The group of a replaced channel that may still be in use. It is closed when the next one is replaced.
_REPLACED = -1


class Channels:
    """The connections of a client, made when they are needed. Each forked process and event loop makes its own."""

    def __init__(
        self, tls: Tls | None, token: str | None, *, is_async: bool, use_proxy: bool = False, insecure: bool = False
    ):
        self.use_proxy, self.insecure = use_proxy, insecure
        self.tls = tls or Tls.from_environment()
        self.token = token or os.environ.get("VERDICT_TOKEN")
        self.metadata = (("authorization", f"Bearer {self.token}"),) if self.token else ()
        self.offers_stream = False
        """Whether the last reply came from a node that takes many calls in one."""
        self._is_async = is_async
        self._channels: dict[tuple[int, object, str, Purpose, int], Any] = {}
        self._async_calls: dict[asyncio.Event, tuple[int, asyncio.AbstractEventLoop, str, int]] = {}
        self._numbers: dict[str, int] = {}
        """For nodes whose connection was replaced. Blocking channels with the same number share a connection."""
        self.background = Background()
        self._multiplexer = Multiplexer()
        self._closers: dict[object, AsyncGenerator[None]] = {}

    def drop_credentials(self) -> None:
        self.tls, self.token, self.metadata = None, None, ()

    def may_call(self, node: str) -> bool:
        """Without TLS, others on the network could read the token."""
        return not self.token or self.tls is not None or self.insecure or is_local_address(node)

    def get(self, node: str, purpose: Purpose = "calls", group: int = 0) -> Any:
        loop = asyncio.get_running_loop() if self._is_async and purpose in ("calls", "streams") else None
        if loop and loop not in self._closers:
            self._closers[loop] = closer = self._close_with(loop)
            with contextlib.suppress(StopIteration):
                closer.asend(None).send(None)
        key = (os.getpid(), loop, node, purpose, 0 if loop else group)
        while not (channel := self._channels.get(key)):
            number = self._numbers.get(node)
            # `setdefault` keeps one channel if two threads connect at the same time.
            self._channels.setdefault(key, self._connect(node, purpose, bool(loop)))
            if number != self._numbers.get(node):
                # It may share the connection that was replaced meanwhile.
                self._channels.pop(key, None)
        return channel

    async def _close_with(self, loop: object) -> AsyncGenerator[None]:
        """`asyncio.run` ends the generators of its loop. A channel that outlives it would crash a forked process."""
        channels = self._channels
        try:
            yield
        finally:
            del self._closers[loop]
            for key in [key for key in list(channels) if key[:2] == (os.getpid(), loop)]:
                if channel := channels.pop(key, None):
                    await channel.close()

    def dial(self, node: str) -> Any:
        """A blocking channel with a new connection. The caller closes it."""
        return self._connect(node, "streams", False, is_shared=False)

    def redial(self, node: str, purpose: Literal["probes", "holds"], is_better: Callable[[Any], bool]) -> bool:
        """Makes a new connection, and keeps it if it is better. Calls and streams share that of the probes."""
        own, number = (os.getpid(), None, node), next(_connection_numbers)
        unused = [fresh := self._connect(node, purpose, False, number=number)]
        try:
            # The old channel is gone if the client was closed meanwhile.
            if not is_better(fresh) or not (old := self._channels.get((*own, purpose, 0))):
                return False
            self._channels[(*own, purpose, 0)], unused = fresh, [old]
            if purpose == "probes":
                self._numbers[node] = number
                self._multiplexer.close(node)
                unused += [self._channels.pop(key, None) for key in self._channels.copy() if key[:4] == (*own, "calls")]
                # Streams notice silence by themselves.
                unused.append(self._set_aside(None, node, "streams"))
            return True
        finally:
            for channel in filter(None, unused):
                channel.close()

    async def redial_async(self, node: str, is_better: Callable[[Any], Any]) -> bool:
        """Like `redial`, for the calls of this event loop."""
        loop = asyncio.get_running_loop()
        key: Any = os.getpid(), loop, node, "calls", 0
        unused = fresh = self._connect(node, "calls", True, is_shared=False)
        try:
            if not await is_better(fresh) or key not in self._channels:
                return False
            # Closing the old one now would cancel the tasks that wait there.
            unused = self._set_aside(loop, node, "calls")
            self._channels[key] = fresh
            for ended, where in self._async_calls.copy().items():
                if where[:3] == key[:3]:
                    ended.set()
            return True
        finally:
            if unused:
                await unused.close()

    def _set_aside(self, loop: object, node: str, purpose: Purpose) -> Any:
        """Returns the channel that was set aside before, if there is one."""
        own = os.getpid(), loop, node, purpose
        before = self._channels.pop((*own, _REPLACED), None)
        if channel := self._channels.pop((*own, 0), None):
            self._channels[(*own, _REPLACED)] = channel
        return before

    def waiting_loops(self, node: str) -> set[asyncio.AbstractEventLoop]:
        calls = self._async_calls.copy().values()
        return {loop for process, loop, called, _ in calls if (process, called) == (os.getpid(), node)}

    def _connect(self, node: str, purpose: Purpose, is_async: bool, *, is_shared: bool = True, number: int = 0) -> Any:
        if not self.may_call(node):
            raise PermissionError(EXPOSED_TOKEN.format(node))
        library = grpc.aio if is_async else grpc
        options: list[tuple[str, Any]] = [("grpc.keepalive_time_ms", 10_000), ("grpc.max_reconnect_backoff_ms", 1000)]
        options.append(("grpc.enable_http_proxy", int(self.use_proxy)))
        options.append(("verdict.connection", number or self._numbers.get(node, 0)))
        if purpose == "holds" or not is_shared:
            options.append(("grpc.use_local_subchannel_pool", 1))
        connect: Any = library.insecure_channel if self.tls is None else library.secure_channel
        if purpose == "streams" and not is_async:
            # A tracer may turn a stream into a generator, which no other thread can cancel. Its span would never end.
            connect = inspect.unwrap(connect)
        if self.tls is None:
            return connect(node, options=options)
        options.append(("grpc.ssl_target_name_override", self.tls.server_name))
        ca, key, cert = self.tls.read()
        return connect(node, grpc.ssl_channel_credentials(ca, key, cert), options=options)

    def server_credentials(self) -> grpc.ServerCredentials | None:
        """For a participant that listens, with the same files. None without TLS."""
        if self.tls is None:
            return None
        ca, key, cert = self.tls.read()
        pair: Any = key, cert
        return grpc.ssl_server_credentials([pair], ca, require_client_auth=True)

    def close(self) -> Iterable[Any]:
        """Returns what has to be awaited."""
        self.background.stop()
        self._multiplexer.close()
        own = [channel for key, channel in self._channels.copy().items() if key[0] == os.getpid()]
        self._channels.clear()
        return [closing for channel in own if (closing := channel.close())]

    def interrupt(self, node: str, group: int) -> None:
        """Makes a group of calls at a node fail with CANCELLED. Any thread may call it."""
        if group == 0:
            self._multiplexer.close(node)
        # Nothing else ends a blocking call. A future could be cancelled, but costs a new thread for each call.
        if channel := self._channels.pop((os.getpid(), None, node, "calls", group), None):
            channel.close()
        for ended, (process, loop, called, its_group) in self._async_calls.copy().items():
            if (process, called, its_group) == (os.getpid(), node, group):
                with contextlib.suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(ended.set)

    def send(self, node: str, service: str, name: str, request: Any, timeout: float, group: int = 0) -> Any:
        """Yield this: the reply, and the metadata that came before it."""
        fits = group == 0 and service == "Transactions" and name in METHODS
        if fits and (stream := self._multiplexer.find(node)) and stream.takes(request):
            if self._is_async:
                return _call_in_stream(stream, name, request, timeout)
            with _fork_gate:
                body, headers = stream.call(name, request, timeout)
            return _api.method(service, name)[2].FromString(body), headers
        if fits and self.offers_stream and self._multiplexer.count_single(node) and self.background.start():
            # Single calls go on if no thread can start, or the files for TLS are being replaced.
            with _fork_gate, contextlib.suppress(RuntimeError, OSError):
                self._multiplexer.open(node, self._connect(node, "calls", False), self.metadata)
        channel = self.get(node, "calls", group)
        try:
            stub = self.stub(channel, service, name)
            if self._is_async:
                return self._send_async(node, stub, request, timeout, group)
            with _fork_gate:
                reply, call = stub.with_call(request, timeout=timeout, metadata=self.metadata)
        except ValueError:
            if channel in self._channels.copy().values():
                raise
            raise _interrupted() from None
        return reply, dict(call.initial_metadata())

    async def _send_async(self, node: str, stub: Any, request: Any, timeout: float, group: int) -> Any:
        # Awaiting a cancelled call could not be told from a cancellation of the task.
        ended = asyncio.Event()
        reply = asyncio.ensure_future(_read_reply(stub, request, timeout=timeout, metadata=self.metadata))
        reply.add_done_callback(lambda _: ended.set())
        self._async_calls[ended] = os.getpid(), asyncio.get_running_loop(), node, group
        try:
            await ended.wait()
            if not reply.done():
                raise _interrupted()
            return reply.result()
        finally:
            del self._async_calls[ended]
            reply.cancel()

    @staticmethod
    def stub(channel: Any, service: str, name: str) -> Any:
        path, request, reply = _api.method(service, name)
        return channel.unary_unary(
            path, request_serializer=request.SerializeToString, response_deserializer=reply.FromString
        )

    def sleep(self, seconds: float) -> Any:
        """Yield this."""
        return asyncio.sleep(seconds) if self._is_async else time.sleep(seconds)
