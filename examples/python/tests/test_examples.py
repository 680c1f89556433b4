"""Runs examples/python against `verdict dev`, and checks that docs/any-language.md quotes them correctly.

Usage: test_examples.py PATH_OF_THE_VERDICT_BINARY

Starts a PostgreSQL server of its own. Needs the packages of examples/python/requirements.txt.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from rig import BINARY, ROOT
from rig.ports import free_ports
from rig.queries import prepared, sql
from rig.servers import Server
from rig.waits import wait_for

EXAMPLES = ROOT / "examples/python"


def run(example, *arguments):
    """Returns the exit code and the output of an example."""
    command = [sys.executable, EXAMPLES / example, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert not result.stderr, result.stderr
    return result.returncode, result.stdout.strip()


def check_commit_and_participant(participant):
    assert run("commit.py", "rooms=101", "wallet=alice, 30.00") == (0, "COMMITTED")
    code, output = run("commit.py", "rooms=101", "wallet=bob, 30.00")
    assert code == 1 and "101 is taken" in output, output
    code, output = run("commit.py", "rooms=102", "wallet=alice, 900.00")
    assert code == 1 and "alice has 220.00" in output, output
    wait_for("room 102 is free again", lambda: run("commit.py", "rooms=102")[0] == 0)

    # A branch that is prepared when its transaction has long been aborted: nothing but an inquiry ends it.
    from verdict_api import connect, grpc, new_xid, pb, services

    xid = new_xid()
    services.TransactionsStub(connect()).Rollback(pb.RollbackRequest(xid=xid, reason="test"))
    own = services.ParticipantStub(grpc.insecure_channel(participant))
    status = services.OperatorStub(connect()).ClusterStatus(pb.ClusterStatusRequest())
    stamp = pb.Stamp(cluster=status.cluster, incarnation=status.incarnation, term=status.term)
    request = pb.PrepareRequest(stamp=stamp, branch=pb.BranchId(xid=xid, number=1), payload=b"103")
    assert own.Prepare(request).vote == pb.PREPARED
    assert len(own.Recover(pb.RecoverRequest(stamp=stamp)).prepared) == 1
    wait_for("the participant inquires", lambda: not own.Recover(pb.RecoverRequest(stamp=stamp)).prepared)
    assert own.Prepare(request).vote == pb.REFUSED
    assert run("commit.py", "rooms=103") == (0, "COMMITTED")


def check_saga():
    """The example's participant does steps, a pivot and a retriable step."""
    from verdict_api import connect, new_xid, pb, services

    def run_saga(*rooms):
        kinds = [pb.STEP, pb.PIVOT, pb.RETRIABLE]
        steps = [
            pb.SagaStep(number=number, resource="rooms", payload=room.encode(), kind=kinds[number - 1])
            for number, room in enumerate(rooms, 1)
        ]
        request = pb.RunSagaRequest(xid=new_xid(), steps=steps, reply_when=pb.END)
        return services.TransactionsStub(connect()).RunSaga(request)

    assert run_saga("201", "202", "203").outcome == pb.COMMITTED
    status = run_saga("204", "202")
    assert status.outcome == pb.ABORTED and "202 is taken" in status.reason.text, status
    assert run("commit.py", "rooms=204") == (0, "COMMITTED")
    code, output = run("commit.py", "rooms=203")
    assert code == 1 and "203 is taken" in output, output


def check_transfer(bank, shop):
    def balances():
        return [sql(url, "SELECT balance FROM account")[0][0] for url in (bank, shop)]

    assert run("transfer.py", bank, shop, "5") == (0, "COMMITTED")
    assert balances() == [95, 5]
    code, output = run("transfer.py", bank, shop, "96")
    assert code == 1 and "account_balance_check" in output, output
    assert balances() == [95, 5]
    assert not prepared(bank)

    # The example does not report that it has settled its branches. So the cluster judges them by their evidence.
    from verdict_api import connect, pb, services

    transactions = services.TransactionsStub(connect())
    wait_for("no transaction is open", lambda: not transactions.List(pb.ListRequest()).transactions)


def check_quotes(page):
    """Every Python block of the page must be a part of an example."""
    sources = [path.read_text() for path in EXAMPLES.glob("*.py")]
    blocks = re.findall(r"```python\n(.*?)```", page.read_text(), re.S)
    assert blocks, f"{page} quotes no example"
    for block in blocks:
        assert any(block in source for source in sources), f"{page} quotes what no example contains:\n{block}"


def check_http_participant(binary, address, folder):
    """A participant without gRPC: in a transaction with another one, and by the conformance suite."""
    url, script = f"http+json://{address}", f"{sys.executable} {EXAMPLES / 'http_participant.py'}"
    subprocess.run([binary, "resource", "add", "suites", url], check=True, stdout=subprocess.DEVNULL)
    participant = subprocess.Popen([*script.split(), address, folder / "suites.db"])
    try:
        # If the seat were refused too, the reply could come while the participant still has to hear the outcome.
        for payload, seat, outcome in [("suite 1", 1, "COMMITTED"), ("full", 2, "ABORTED")]:
            commit = [binary, "tx", "commit", f"suites={payload}", f"seats=bus 7, seat {seat}"]
            output = subprocess.run(commit, capture_output=True, text=True).stdout
            assert output.startswith(outcome), output
    finally:
        participant.kill()
        participant.wait()
    count = "SELECT total(is_sold = 0), total(is_sold) FROM booking"
    code = f'import sqlite3, sys; print(*map(int, sqlite3.connect(sys.argv[1]).execute("{count}").fetchone()))'
    effects = f"{sys.executable} -c '{code}' $DATA/db"
    check = [binary, "participant", "check", url, "--payload", "suite 1", "--refused", "full", "--effects", effects]
    checked = subprocess.run([*check, "--run", f"exec {script} {address} $DATA/db"], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def main(binary, stack):
    check_quotes(ROOT / "docs/any-language.md")
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="verdict-examples-")))
    first = free_ports(10)[0]
    participant = f"127.0.0.1:{first + 9}"
    postgres = Server("postgres", "--database=bank", "--database=shop", f"--log={folder}/postgres.log")
    bank, shop = stack.enter_context(postgres).url, postgres.url.replace("/bank", "/shop")
    try:
        for url, balance in [(bank, 100), (shop, 0)]:
            sql(url, "CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0))")
            sql(url, f"INSERT INTO account VALUES (1, {balance})")
        resources = [f"rooms=http://{participant}", f"bank={bank}", f"shop={shop}"]
        flags = [part for resource in resources for part in ("--resource", resource)]
        command = [binary, "dev", "--port", str(first), "--data", folder / "cluster", *flags]
        dev = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(dev.send_signal, signal.SIGINT)
        name, nodes = dev.stdout.readline().removeprefix("export ").strip().split("=")
        os.environ[name] = nodes

        sys.path.append(str(EXAMPLES))
        rooms = subprocess.Popen([sys.executable, EXAMPLES / "participant.py", participant, folder / "rooms.db"])
        try:
            check_commit_and_participant(participant)
            check_saga()
        finally:
            rooms.kill()
            rooms.wait()
        check_http_participant(binary, participant, folder)
        check_transfer(bank, shop)
        dev.send_signal(signal.SIGINT)
        assert dev.wait(timeout=20) == 0
        print("python examples: client, participants, inquiry, sagas and a transfer between two databases: ok")
    except BaseException:
        for log in sorted(folder.glob("**/*.log")):
            print(f"--- {log.name}\n{log.read_text()[-3000:]}", file=sys.stderr)
        raise


if __name__ == "__main__":
    with contextlib.ExitStack() as stack:
        main(BINARY, stack)
