"""Participants: serves the resource managers of this process to a cluster.

Requests come through a stream that the participant opens to the leader, or to a port where it listens. Each runs in a
thread. Other threads ask the cluster about branches that have been prepared for a while without an outcome.
"""

from __future__ import annotations

import inspect
import logging
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from . import _api
from ._calls import branch_id, millis, run
from ._repeats import RunningRequests, StillRunning
from ._rules import check_answer, encode_result
from ._stream import Attachment
from ._values import describe
from .client import Client
from .contract import Branch, Done, ReadOnly, Refusal, ResourceManager, Settled, Stamp
from .types import Unknown

_log = logging.getLogger("verdict")

_SWEEP_EVERY = 1.0
# Longer than most transactions take, to avoid unnecessary calls.
_INQUIRE_AFTER = 3.0
_RECOVER_LIMIT = 50_000


class Participants:
    """Serves participants to a cluster: `Participants(client, {"seats": table})`, then `attach` or `listen`.

    The names are those of the resources in the cluster's configuration. `threads` is how many requests run at the same time.
    Start it after a fork, not before. Branches in doubt are settled from the start on.
    """

    def __init__(self, client: Client, managers: Mapping[str, ResourceManager], *, threads: int = 16):
        if client._calls.channels._is_async:
            raise TypeError("the client is for asyncio: use verdict.AsyncParticipants")
        for name, manager in managers.items():
            if any(inspect.iscoroutinefunction(getattr(manager, method, None)) for method in _ANSWERS):
                raise TypeError(f"{name} has coroutines: serve an AsyncResourceManager with verdict.AsyncParticipants")
        self._running = RunningRequests()
        self._client, self._managers, self._threads = client, dict(managers), threads
        self._executor = ThreadPoolExecutor(threads, "verdict-participant")
        self._stopping = threading.Event()
        self._attachment: Attachment | None = None
        self._server: Any = None
        self._inquiries = [
            threading.Thread(target=self._inquire, args=pair, name="verdict-inquiry", daemon=True)
            for pair in self._managers.items()
        ]
        for thread in self._inquiries:
            thread.start()

    def attach(self) -> None:
        """Opens a stream to the leader of the cluster, which needs no port and no address here.

        It is opened again if it breaks, or if the leader changes. In the cluster's configuration the resources are "stream".
        """
        if self._attachment is None:
            resources = list(self._managers)
            self._attachment = Attachment(self._client._calls, resources, self._answer, self._executor, self._threads)

    def listen(self, address: str) -> None:
        """Serves requests at an address such as 127.0.0.1:7501. With TLS, the client's certificate is also the server's."""
        self._server = grpc.server(self._executor)
        handlers = {
            name: self._handler(name, kind)
            for name, kind in [
                ("Prepare", "prepare"),
                ("Commit", "commit"),
                ("Rollback", "rollback"),
                ("CommitOnePhase", "commit_one_phase"),
                ("Recover", "recover"),
            ]
        }
        self._server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("verdict.v1.Participant", handlers)])
        credentials = self._client._calls.channels.server_credentials()
        if credentials is None:
            self._server.add_insecure_port(address)
        else:
            self._server.add_secure_port(address, credentials)
        self._server.start()

    def stop(self) -> None:
        """Finishes the requests that have come, sends their replies, and stops."""
        self._stopping.set()
        if self._attachment is not None:
            self._attachment.stop()
        if self._server is not None:
            self._server.stop(grace=5).wait()
        self._executor.shutdown()
        for thread in self._inquiries:
            # A cluster that does not answer must not delay the end.
            thread.join(timeout=2)

    def __enter__(self) -> Participants:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _handler(self, name: str, kind: str) -> Any:
        _, request, reply = _api.method("Participant", name)
        tls = self._client._calls.channels.tls

        def handle(message: Any, context: grpc.ServicerContext) -> Any:
            names = context.auth_context().get("x509_subject_alternative_name", ())
            if tls is not None and tls.server_name.encode() not in names:
                context.abort(grpc.StatusCode.PERMISSION_DENIED, "only nodes of the cluster may call a participant")
            try:
                return self._answer(kind, message)
            except Exception as error:
                context.abort(grpc.StatusCode.UNAVAILABLE, describe(error))

        return grpc.unary_unary_rpc_method_handler(handle, request.FromString, reply.SerializeToString)

    def _answer(self, kind: str, request: Any) -> Any:
        """Runs a request. An exception means that it is not answered, and the cluster repeats it."""
        manager = self._managers.get(request.resource)
        if manager is None:
            names = ", ".join(self._managers)
            raise LookupError(f"no resource {request.resource} here, only {names}: check the cluster's configuration")
        branch = None if kind == "recover" else (request.branch.xid, request.branch.number)
        try:
            with self._running.claim((request.resource, kind, branch, getattr(request, "fence", False))):
                return _ANSWERS[kind](manager, request)
        except StillRunning:
            raise
        except Exception as error:
            _log.warning("did not answer %s of %s, it will come again: %r", kind, request.resource, error, exc_info=True)
            raise

    def _inquire(self, resource: str, manager: ResourceManager) -> None:
        """Settles branches whose outcome does not come."""
        since: dict[tuple[uuid.UUID, int], float] = {}
        while not self._stopping.wait(_SWEEP_EVERY):
            try:
                prepared = manager.recover(_RECOVER_LIMIT)
                now = time.monotonic()
                since = {key: since.get(key, now) for key in prepared}
                for (xid, number), first_seen in since.items():
                    if now - first_seen >= _INQUIRE_AFTER:
                        self._try_to_settle(resource, manager, xid, number, now - first_seen)
            except Unknown as error:
                _log.warning("could not ask for the outcome of branches of %s, will retry: %s", resource, error)
            except Exception as error:
                _log.warning("could not list the branches of %s, will retry: %r", resource, error, exc_info=True)

    def _try_to_settle(self, resource: str, manager: ResourceManager, xid: uuid.UUID, number: int, held: float) -> None:
        """A branch that cannot be settled does not keep others from that. Raises `Unknown` if no node answers."""
        try:
            self._settle(resource, manager, xid, number, held)
        except Unknown:
            raise
        except Exception as error:
            _log.warning("could not settle branch %s of %s at %s, will retry: %r", number, xid, resource, error, exc_info=True)

    def _settle(self, resource: str, manager: ResourceManager, xid: uuid.UUID, number: int, held: float) -> None:
        request = _api.message("InquireRequest")(branch=branch_id(xid, number), held_ms=millis(held))
        reply = run(self._client._calls.call("Branches", "Inquire", request))
        branch = Branch(xid, number, resource, b"", _stamp(reply.stamp))
        if reply.instruction == reply.COMMIT:
            manager.commit(branch)
        elif reply.instruction == reply.ROLLBACK:
            manager.rollback(branch)


def _prepare(manager: ResourceManager, request: Any) -> Any:
    reply = _api.message("PrepareResponse")
    try:
        answer = manager.prepare(branch := _branch(request))
        check_answer(answer, branch)
    except Refusal as refusal:
        return reply(vote=_api.value("Vote", "REFUSED"), reason=_reason(refusal))
    if isinstance(answer, ReadOnly):
        return reply(vote=_api.value("Vote", "READ_ONLY"))
    no_confirm = isinstance(answer, Done) and not answer.confirm
    return reply(vote=_api.value("Vote", "PREPARED"), result=encode_result(answer), no_confirm=no_confirm)


def _settle_with(name: str) -> Callable[[ResourceManager, Any], Any]:
    def settle(manager: ResourceManager, request: Any) -> Any:
        answer = getattr(manager, name)(_branch(request)) or Settled("DONE")
        reason = _api.message("Reason")(code="REFUSED", text=describe(answer.text)) if answer.text else None
        return _api.message("SettleResponse")(settlement=_api.value("Settlement", answer.settlement), reason=reason)

    return settle


def _commit_one_phase(manager: ResourceManager, request: Any) -> Any:
    reply = _api.message("OnePhaseResponse")
    try:
        answer = manager.commit_one_phase(branch := _branch(request))
        check_answer(answer, branch)
    except Refusal as refusal:
        return reply(conclusion=reply.FENCED, reason=_reason(refusal))
    return reply(conclusion=reply.COMMITTED, result=encode_result(answer))


def _recover(manager: ResourceManager, _: Any) -> Any:
    prepared = [branch_id(xid, number) for xid, number in manager.recover(_RECOVER_LIMIT)]
    return _api.message("RecoverResponse")(prepared=prepared)


_ANSWERS: dict[str, Callable[[ResourceManager, Any], Any]] = {
    "prepare": _prepare,
    "commit": _settle_with("commit"),
    "rollback": _settle_with("rollback"),
    "commit_one_phase": _commit_one_phase,
    "recover": _recover,
}


def _branch(request: Any) -> Branch:
    step = getattr(request, "step", None)
    return Branch(
        xid=uuid.UUID(bytes=request.branch.xid),
        number=request.branch.number,
        resource=request.resource,
        payload=request.payload,
        stamp=_stamp(request.stamp),
        vote_timeout=getattr(request, "vote_timeout_ms", 0) / 1000,
        is_step=step is not None and request.HasField("step"),
        results={result.number: result.value for result in step.results} if step else {},
        retriable=bool(step and step.retriable),
        fence=getattr(request, "fence", False),
        by_hand=bool(step and step.by_hand),
    )


def _stamp(stamp: Any) -> Stamp:
    return Stamp(stamp.cluster, stamp.incarnation, stamp.term, stamp.horizon_ms)


def _reason(refusal: Refusal) -> Any:
    text, code = refusal.text, refusal.code
    return _api.message("Reason")(code="REFUSED", text=text, source_code=code, retryable=refusal.retryable)
