"""Opens the folders of a release, reads them and finishes their work. The release itself gave the expected answers."""

import re
from pathlib import Path
from typing import Any

import claims
import grpc
import identities
import losses
import markers
from api import fetch
from cluster import NODES, RETIRED, WALLETS, Cluster, debit
from google.protobuf.json_format import MessageToDict
from machine import Machine, wait_for
from payments import notice_variables, payment_variables, serve_payments
from release import Release
from transfers import check_transfers, disconnect_databases, restore_transfers
from workload import NOTE, declined_saga, refused_saga

# These depend on the moment of the call, and are not stored.
VOLATILE = {"ageMs", "lastError", "errorKind", "failedAttempts", "nextAttemptMs", "called", "unchecked"}
LONG_SAGAS = ("to approve", "to reject", "with a timer", "with dropped results")


def without_volatile(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: without_volatile(inner) for name, inner in value.items() if name not in VOLATILE}
    return [without_volatile(inner) for inner in value] if isinstance(value, list) else value


class RecordedCluster(Cluster):
    def __init__(self, machine: Machine, release: Release, binary: Path) -> None:
        super().__init__(machine, release, binary)
        release.unpack("cluster", machine.folder)
        if release.is_first:
            # The upgrade step for keys in milliseconds.
            for config in machine.folder.glob("node-*.toml"):
                config.write_text(re.sub(r"(?m)^(\w+)_ms = (\d+)$", r'\1 = "\2ms"', config.read_text()))
        disconnect_databases(machine)
        if release.has_version_7:
            identities.disconnect(machine, identities.NAMES + losses.NAMES + markers.NAMES)
        self.work = release.read("work")
        self.xids = {name: bytes.fromhex(xid) for name, xid in self.work["xids"].items()}
        self.payments: set[str] = set()
        if not release.is_early:
            self.copied = set(NODES)
            self.variables |= {**payment_variables(machine), "VERDICT_JOIN": ",".join(self.addresses.values())}
        if release.has_version_9:
            self.variables |= notice_variables(machine)

    def answer(self, method: str, **fields: Any) -> Any:
        try:
            answer = without_volatile(MessageToDict(self.call(method, **fields)))
        except grpc.RpcError as error:
            return error.code().name
        if "outcome" not in answer:
            answer.pop("logIndex", None)
        return answer

    def answers(self, history_at: int = 1) -> dict[str, Any]:
        """All that a client can read while no participant runs."""
        self.catch_up()
        answers = self.ledger_answers() | self.key_answers()
        for part in self.work["epochs"]:
            xid, branches = self.xids[f"{part} active"], [debit(1, "wallet", f"{part} active")]
            answers[f"credential {part}"] = self.answer("Transactions/Enlist", xid=xid, branches=branches)
        if not self.release.is_first:
            answers |= self._history_answers(history_at)
        if self.release.has_version_8:
            answers["vote of a former server"] = losses.former_server_answer(self)
        if self.release.has_version_9:
            answers["points"] = self._point_times()
        return answers if self.release.is_early else answers | self._member_answers()

    def ledger_answers(self) -> dict[str, Any]:
        answers = {name: self.answer("Transactions/Get", xid=xid) for name, xid in self.xids.items()}
        status = self.call("Operator/ClusterStatus")
        answers["cluster"] = [status.cluster.hex(), status.incarnation]
        answers["open"] = sorted(found.xid.hex() for found in self.call("Transactions/List", limit=1000).transactions)
        if self.release.has_version_6:
            answers["parked"] = self.answer("WebSteps/ListParked").get("steps")
        if self.release.has_version_8:
            answers["losses"] = self.answer("Doctor/ListLosses", limit=100)
        if self.release.has_version_9:
            answers["repaired losses"] = self.answer("Doctor/ListLosses", limit=100, with_confirmed=True)
        return answers if self.release.is_first else answers | self._operator_answers()

    def key_answers(self) -> dict[str, Any]:
        """Repeats calls with the recorded keys and sessions."""
        ask, new_xid, answers = self.answer, self.machine.new_xid, {}
        for key in (name for name in self.xids if name.startswith("bulk ")):
            answers[f"key {key}"] = ask("Transactions/Begin", xid=new_xid(), key=key)
        for part, (fenced, _) in self.work["epochs"].items():
            for key in (f"{part} committed", f"{part} active"):
                answers[f"key {key}"] = ask("Transactions/Begin", xid=new_xid(), key=key)
            answers[f"session {part}"] = ask("Sessions/Open", name=part, instance=bytes([2] * 16))
            answers[f"fenced {part}"] = ask("Transactions/Begin", xid=new_xid(), session=dict(name=part, epoch=fenced))
            if not self.release.is_early:
                answers[f"kept abort {part}"] = ask("Sagas/Run", **refused_saga(new_xid(), f"{part} saga kept aborted"))
                for key in (f"{part} saga {kind}" for kind in LONG_SAGAS):
                    # Whether `transaction` has dropped results depends on what the leader has in memory.
                    found = ask("Sagas/Find", key=key, details=True)
                    answers[f"details {key}"] = {**found, "transaction": found["transaction"]["xid"]}
            if self.release.has_version_7:
                key = f"{part} saga declined"
                rewritten = declined_saga(new_xid(), key, sort_keys=True, indent=1)
                answers[f"equal JSON {key}"] = ask("Sagas/Run", **rewritten)
                answers[f"other JSON {key}"] = ask("Sagas/Run", **declined_saga(new_xid(), key, cents=2))
            if self.release.has_version_9:
                answers |= claims.repeat_claims(ask, part, new_xid)
        return answers

    def _point_times(self) -> list[str]:
        """Only the metrics show these facts."""
        exposition = fetch(self.machine, self.leader(), "/metrics")
        pattern = r'(?m)^verdict_database_last_\w+_timestamp_seconds\{.*"accounts".*$'
        times = sorted(re.findall(pattern, exposition))
        assert len(times) == 2, f"the metrics lack the last point or the last dump: {times}"
        return times

    def _member_answers(self) -> dict[str, Any]:
        nodes = self.call("Operator/ClusterStatus").nodes
        answers: dict[str, Any] = {"members": [[member.node, member.voter] for member in nodes]}
        for node in RETIRED.values():
            added = [{"node": node, "address": self.machine.address(f"node-{node}")}]
            answers[f"adding node {node}"] = self.answer("Cluster/ChangeMembers", add=added, note=NOTE)
        return answers

    def _operator_answers(self) -> dict[str, Any]:
        ask, answers, table = self.answer, {}, ""
        for name, token in self.work["tokens"].items():
            for part in self.work["epochs"]:
                answers[f"token {name} {part}"] = ask("Transactions/Get", xid=self.xids[f"{part} tenant"], token=token)
        for line in self.call("Operator/GetSettings").toml.splitlines():
            table = line if line.startswith("[") else table
            if setting := re.fullmatch(r"([\w-]+) = (.*)", line):
                answers[f"setting {table} {setting[1]}"] = setting[2]
        return answers | {f"audit {record['index']}": record for record in ask("Operator/ListAudit")["records"]}

    def _history_answers(self, history_at: int) -> dict[str, Any]:
        answers, names = {}, {xid: name for name, xid in self.xids.items()}

        def read_history() -> Any:
            rows = self.call("Operator/ListHistory", at=history_at, limit=1000).transactions
            return any(row.xid == self.xids["over the limit"] for row in rows) and rows

        for ended in wait_for("the history has the last recorded transaction", read_history):
            if ended.xid in names:
                answers[f"history {names[ended.xid]}"] = MessageToDict(ended)
        return answers

    def finish_work(self) -> None:
        """Brings the participants and the databases back, and waits until all branches are settled."""
        postgres, mariadb = restore_transfers(self)
        if self.release.has_version_7:
            identities.connect(self.machine, postgres)
        if not self.release.is_first:
            settings = self.call("Operator/GetSettings")
            toml, note = settings.toml, {"who": "operator", "why": "the wallets moved"}
            for name in WALLETS:
                toml = re.sub(rf'(?m)^{name} = "http.*', f'{name} = "http://{self.machine.address(name)}"', toml)
            self.call("Operator/ChangeSettings", version=settings.version, toml=toml, note=note)
        self.kill()
        if not self.release.is_early:
            # The recorded timers end within this time. One that began anew when the folders were opened does not.
            self.machine.offset_seconds += 9000
            self.payments = serve_payments(self.machine)
        for name in WALLETS:
            self.start_wallet(name)
        self.start()
        for part, (_, epoch) in self.work["epochs"].items():
            name, session = f"{part} active", {"name": part, "epoch": epoch}
            branches = [debit(1, "wallet", name), debit(2, "late", name)]
            self.call("Transactions/Commit", xid=self.xids[name], branches=branches, session=session)
            if not self.release.is_early:
                self.call("Sagas/Signal", xid=self.xids[f"{part} saga to approve"], vote="PREPARED", result=b"late")
                self.call("Sagas/Signal", xid=self.xids[f"{part} saga to reject"], vote="REFUSED", reason="too dear")
            if self.release.has_version_6:
                done = {"number": 2, "settlement": "DONE"}
                self.call("Operator/Resolve", xid=self.xids[f"{part} saga parked"], word=NOTE, force=True, branch=done)
            if self.release.has_version_9:
                claims.take_held_key(self, part)
        branches = [debit(1, "wallet", "new"), debit(2, "late", "new")]
        self.xids["new"] = self.call("Transactions/Commit", xid=self.machine.new_xid(), branches=branches).xid

        def is_settled() -> bool:
            remaining = self.call("Transactions/List", limit=1000).transactions
            return all(branch.settlement for status in remaining for branch in status.branches)

        wait_for("all branches are settled", is_settled)
        check_transfers(postgres, mariadb)
        for name in identities.NAMES if self.release.has_version_7 else []:
            identities.wait_for_doubt(self, name)

    def results(self) -> dict[str, Any]:
        states = {name: self.state(xid) for name, xid in self.xids.items()}
        return {**states, **{name: self.debits(name) for name in WALLETS}, "payments": sorted(self.payments)}
