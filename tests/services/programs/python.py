"""The program of the scenarios in Python: FastAPI, SQLAlchemy, httpx and grpcio. See ../README.md."""

import json
import os
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import httpx
import sqlalchemy
import uvicorn
import verdict
from fastapi import FastAPI, Response
from verdict.context import AsgiMiddleware, GrpcInterceptor, GrpcServerInterceptor, intercept

Step = dict[str, Any]
GRPC_CODES = {404: grpc.StatusCode.NOT_FOUND, 503: grpc.StatusCode.UNAVAILABLE}

settings = json.loads(sys.argv[1])
scheme, _, location = settings["url"].partition(":")
is_postgres = scheme.startswith("postgres")
engine = sqlalchemy.create_engine(
    f"{'postgresql+psycopg' if is_postgres else 'mysql+pymysql'}:{location}",
    connect_args={} if is_postgres else {"ssl_disabled": True},
    pool_size=settings["pool"],
    max_overflow=0,
)
client = verdict.Client(settings["nodes"])
client.name_database(settings["resource"], engine)
http = intercept(httpx.Client(trust_env=False), optional=True)
channels: dict[str, grpc.Channel] = {}
app = FastAPI()
app.add_middleware(AsgiMiddleware, client=client)


class StatusError(Exception):
    def __init__(self, status: int):
        self.status = status


def run_steps(steps: list[Step], connection: sqlalchemy.Connection | None = None) -> None:
    for step in steps:
        try:
            run_step(step, connection)
        except StatusError:
            raise
        except Exception:
            if not step.get("catch"):
                raise


def run_step(step: Step, connection: sqlalchemy.Connection | None) -> None:
    if "sql" in step and connection is not None:
        connection.exec_driver_sql(step["sql"])
    elif "sql" in step:
        with engine.begin() as own:
            own.exec_driver_sql(step["sql"])
    elif "local" in step and connection is not None:
        with connection.begin_nested():
            run_steps(step["local"], connection)
    elif "local" in step:
        with engine.begin() as own:
            run_steps(step["local"], own)
    elif "atomic" in step:
        with client.atomic():
            run_steps(step["atomic"], connection)
    elif "call" in step:
        call_with_retries(step)
    elif "sleep_ms" in step:
        time.sleep(step["sleep_ms"] / 1000)
    elif "status" in step:
        raise StatusError(step["status"])
    else:
        raise RuntimeError(step["fail"])


def call_with_retries(step: Step) -> None:
    for _ in range(step.get("tries", 1) - 1):
        try:
            return call(step)
        except httpx.HTTPError, grpc.RpcError:
            continue
    call(step)


def call(step: Step) -> None:
    address, body, timeout = step["call"], {"steps": step["steps"]}, step.get("timeout_ms", 80_000) / 1000
    if address.startswith("http"):
        http.post(address, json=body, timeout=timeout).raise_for_status()
        return
    if address not in channels:
        channel = grpc.insecure_channel(address.removeprefix("grpc://"), options=[("grpc.enable_http_proxy", 0)])
        channels[address] = grpc.intercept_channel(channel, GrpcInterceptor(optional=True))
    channels[address].unary_unary("/scenario.Service/Run")(json.dumps(body).encode(), timeout=timeout)


@app.post("/run")
def run(body: dict[str, Any]) -> Response:
    try:
        run_steps(body["steps"])
    except StatusError as ended:
        return Response(status_code=ended.status)
    return Response()


@app.post("/begin")
def begin(body: dict[str, Any]) -> dict[str, object]:
    attempts = 0

    def work(_: verdict.Transaction) -> None:
        nonlocal attempts
        attempts += 1
        run_steps(body["steps"])

    try:
        client.retrying(work, attempts=body["attempts"], timeout=body["timeout_ms"] / 1000)
    except Exception as error:
        return {"end": "failed", "attempts": attempts, "text": "".join(traceback.format_exception(error, limit=0))}
    return {"end": "committed", "attempts": attempts}


def run_with_grpc(message: bytes, context: grpc.ServicerContext) -> bytes:
    try:
        run_steps(json.loads(message)["steps"])
    except StatusError as ended:
        context.abort(GRPC_CODES[ended.status], "as the step says")
    return b""


def exit_with_parent() -> None:
    sys.stdin.read()
    os._exit(0)


threading.Thread(target=exit_with_parent, daemon=True).start()
server = grpc.server(ThreadPoolExecutor(64), interceptors=[GrpcServerInterceptor(client)])
methods = {"Run": grpc.unary_unary_rpc_method_handler(run_with_grpc)}
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("scenario.Service", methods)])
server.add_insecure_port(f"127.0.0.1:{settings['grpc']}")
server.start()
uvicorn.run(app, host="127.0.0.1", port=settings["http"], log_level="warning", timeout_keep_alive=600)
