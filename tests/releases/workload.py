"""Fills a cluster of a release, and packs its folders.

Each kind of transaction is made twice: once for the snapshot, and once for the log after it. The wallet `late` and the
databases are out of the nodes' reach, which keeps transactions open. Node 1 ends with an entry that no other node has,
and node 3 lacks committed entries. From cluster version 5 on, the release also writes a backup, and from version 6
on a following one.
"""

import json
import re
import time
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import claims
import grpc
import identities
import losses
import markers
import payments
from cluster import FREQUENT_SNAPSHOTS, NODES, RETIRED, Cluster, debit
from databases import Postgres
from machine import PATIENCE_SECONDS, Machine, stop, wait_for
from transfers import SYSTEM, disconnect_databases, record_transfers

DAY_MS = 86_400_000
# So many waiting sagas of one hour get a section of their own in a snapshot.
CROWD = 64
# A block of a sealed table has 256 records, so these keys and outcomes need two.
BULK = 400
TOO_MUCH = 1_000_000
NOTE = {"who": "operator", "why": "the wallet was restored"}
TABLES = f"""
[nodes]
1 = "127.0.0.1:7401"
2 = "127.0.0.1:7402"
3 = "127.0.0.1:7403"
[resources]
wallet = "http://127.0.0.1:7501"
late = "http://127.0.0.1:7502"
accounts = "postgres"
ledger = "mariadb"
[databases.accounts]
dsn_file = "accounts.dsn"
sweep_ms = 500
[databases.ledger]
dsn_file = "ledger.dsn"
settle_after_ms = 1000
[timeouts]
vote_ms = {DAY_MS}
max_vote_ms = {DAY_MS}
transaction_ms = {DAY_MS}
grace_ms = {2 * DAY_MS}
[limits]
open = OPEN_LIMIT
[log]
election_min_ms = 500
election_max_ms = 1000
[retention]
outcomes_ms = {DAY_MS}
lifetime_ms = {DAY_MS}
"""


def step(number: int, resource: str, payload: object = None) -> dict[str, object]:
    """A step that follows the one before it. A text is sent as it is, anything else as JSON."""
    text = payload if isinstance(payload, str) else json.dumps(payload)
    return {"number": number, "resource": resource, "payload": text.encode(), "after": [number - 1][: number - 1]}


def refused_saga(xid: bytes, key: str) -> dict[str, Any]:
    """The request of a saga that is aborted, and keeps its key."""
    saga = {"xid": xid, "key": key, "steps": [debit(1, "wallet", key, TOO_MUCH)], "reply_when": "END"}
    return {"saga": saga, "keep_aborted": True}


def declined_saga(xid: bytes, key: str, cents: int = 1, **layout: Any) -> dict[str, Any]:
    """The request of a saga that the web service refuses, and that keeps its key. `layout` is for `json.dumps`."""
    charge = json.dumps({"id": key, "cents": cents, "card": payments.DECLINED}, **layout)
    steps = [debit(1, "wallet", key), step(2, "payments", charge)]
    return {"saga": {"xid": xid, "key": key, "steps": steps, "reply_when": "END"}, "keep_aborted": True}


class Workload:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.machine = cluster, cluster.machine
        self.xids: dict[str, bytes] = {}
        self.epochs: dict[str, list[int]] = {}
        self.tokens: dict[str, str] = {}
        self.waiting: list[str] = []
        self.open_limit = 32 if cluster.release.is_early else CROWD + 16

    def record(self, sources: Path) -> None:
        cluster, release = self.cluster, self.cluster.release
        tables = TABLES if release.is_first else re.sub(r"_ms = (\d+)", r' = "\1ms"', TABLES)
        tables = tables.replace("OPEN_LIMIT", str(self.open_limit))
        if release.has_version_7:
            names = identities.NAMES + (losses.NAMES if release.has_version_8 else [])
            names += markers.NAMES if release.has_version_9 else []
            tables = identities.declare(tables, names)
            identities.disconnect(self.machine, names)
        cluster.configure(tables)
        disconnect_databases(self.machine)
        cluster.variables |= FREQUENT_SNAPSHOTS
        cluster.restart()
        if not release.is_early:
            # A node with `join` founds no cluster, so the key comes after the first start.
            cluster.catch_up()
            references = 'references = "payload"\n' if release.has_version_8 else ""
            notices = payments.NOTICES_TABLE if release.has_version_9 else ""
            cluster.configure(f'join = ["127.0.0.1:7401"]\n{tables}{payments.TABLE}{references}{notices}')
            cluster.variables |= payments.payment_variables(self.machine)
            if release.has_version_9:
                cluster.variables |= payments.notice_variables(self.machine)
            cluster.variables["VERDICT_JOIN"] = ",".join(cluster.addresses.values())
            payments.serve_payments(self.machine)
            cluster.restart()
        wallet = cluster.start_wallet("wallet")
        self.prepare_late_branches()
        self.add_work("snapshot")
        if release.has_version_6:
            self.add_bulk()
        # The buckets of outcomes and keys so far are sealed in the next snapshot.
        cluster.restart(later_seconds=3600 + self.seconds_to_next_bucket())
        cluster.append_entries(60)
        cluster.catch_up()
        del cluster.variables["VERDICT_LOG__SNAPSHOT_EVERY"]
        cluster.restart()
        if release.has_version_6:
            self.start_following_backup()
        if not release.is_early:
            self.check_folders()
        sections = self.list_sections()
        self.add_work("log")
        if release.has_version_6:
            self.abandon_branch()
        self.xids |= record_transfers(cluster, sources)
        cluster.lead(1)
        cluster.catch_up()
        cluster.kill(3)
        self.reach_open_limit()
        stop(wallet)
        xids = {name: xid.hex() for name, xid in self.xids.items()}
        work: dict[str, object] = {"xids": xids, "epochs": self.epochs, "tokens": self.tokens}
        if not release.is_early:
            work["cluster_version"] = cluster.call("Cluster/GetVersion").cluster_version
            cluster.run("backup", "backup")
            release.write_bytes("backup", (self.machine.folder / "backup").read_bytes())
        if release.has_version_6:
            self.pack_following_backup()
        release.write("work", {**work, "tail": self.leave_unacknowledged_entry().hex()})
        # A node takes a snapshot by itself soon after it has sealed a bucket.
        assert self.list_sections() == sections, "a snapshot has replaced the log: repeat the recording"
        folders = [pattern for node in NODES for pattern in (f"node-{node}.toml", f"node-{node}/**/*")]
        release.pack("cluster", self.machine.folder, ["*.db*", *folders])

    def seconds_to_next_bucket(self) -> int:
        return 60 - int(time.time() + self.machine.offset_seconds) % 60

    def list_sections(self) -> set[Path]:
        return {file for node in NODES for file in self.machine.folder.glob(f"node-{node}/section-*")}

    def xid(self, name: str) -> bytes:
        return self.xids.setdefault(name, self.machine.new_xid())

    def send(self, name: str, method: str, state: str, **fields: Any) -> None:
        """Makes a call that may never get a reply, and waits until the transaction has this state."""
        try:
            self.cluster.call(f"Transactions/{method}", xid=self.xid(name), seconds=2, **fields)
        except grpc.RpcError as error:
            if error.code() not in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED):
                raise
        wait_for(f"{name} is {state}", lambda: self.cluster.state(self.xid(name)) == state)

    def prepare_late_branches(self) -> None:
        late, status = self.cluster.start_wallet("late"), self.cluster.call("Operator/ClusterStatus")
        stamp = {"cluster": status.cluster, "incarnation": status.incarnation, "term": status.term}
        for name in ("snapshot committing", "snapshot aborting", "log committing", "log aborting"):
            fields: Any = {"branch": {"xid": self.xid(name), "number": 2}, "payload": debit(2, "late", name)["payload"]}
            address = self.machine.address("late")
            self.cluster.api.call(address, "Participant/Prepare", stamp=stamp, resource="late", **fields)
        stop(late)

    def add_work(self, part: str) -> None:
        def commit(kind: str, state: str, cents: int = 1, late: Any = None, **fields: Any) -> None:
            name = f"{part} {kind}"
            second = debit(2, "wallet", name) if late is None else debit(2, "late", name, **late)
            self.send(name, "Commit", state, branches=[debit(1, "wallet", name, cents), second], **fields)

        call, prepared = self.cluster.call, {"vote": "PREPARED"}
        self.epochs[part] = [call("Sessions/Open", name=part, instance=bytes([n] * 16)).epoch for n in (1, 2)]
        session = {"name": part, "epoch": self.epochs[part][1]}
        self.send(f"{part} committed", "Begin", "ACTIVE", key=f"{part} committed")
        commit("committed", "ENDED COMMITTED")
        commit("refused", "ENDED ABORTED", TOO_MUCH)
        self.send(f"{part} cancelled", "Rollback", "ENDED ABORTED", reason="the customer left")
        self.send(f"{part} active", "Begin", "ACTIVE", key=f"{part} active", session=session)
        self.send(f"{part} active", "Enlist", "ACTIVE", branches=[debit(1, "wallet", f"{part} active")])
        commit("voting", "VOTING", late={})
        commit("delegated", "DELEGATED", late={}, delegate=2)
        commit("committing", "DECIDED COMMITTED", late=prepared)
        commit("aborting", "DECIDED ABORTED", TOO_MUCH, late=prepared)
        commit("heuristic", "DECIDED COMMITTED", late=prepared)
        broken = {"number": 2, "settlement": "HEURISTIC_ROLLBACK"}
        call("Operator/Resolve", xid=self.xid(f"{part} heuristic"), word=NOTE, force=True, branch=broken)
        if not self.cluster.release.is_first:
            self.add_sagas(part)
            self.add_settings(part)
        if not self.cluster.release.is_early:
            self.add_resources(part)
            self.add_long_sagas(part)
            self.add_pack(part)
            self.add_and_remove_node(RETIRED[part])
        if self.cluster.release.has_version_6:
            self.add_parked_step(part)
        # Before the clock jumps: after that, ten seconds without a restart cause a snapshot.
        if self.cluster.release.has_version_9:
            self.add_claims(part)
            self.add_point(part)
            self.add_repairs(part)
            markers.record_marker(self.cluster, part)
        if self.cluster.release.has_version_7:
            self.add_named_refusal(part)
            identities.record_identities(self.cluster, part)
        if self.cluster.release.has_version_8:
            losses.lose_commit(self.cluster, part, self.xid(f"{part} lost"))

    def add_sagas(self, part: str) -> None:
        for kind, state, resource, step in [
            ("ended", "ENDED COMMITTED", "wallet", "PIVOT"),
            ("running", "VOTING", "late", "STEP"),
            ("undoing", "VOTING", "late", "STEP"),
            ("at its pivot", "DELEGATED", "late", "PIVOT"),
            ("retrying", "DECIDED COMMITTED", "late", "RETRIABLE"),
        ]:
            name = f"{part} saga {kind}"
            steps = [debit(1, "wallet", name), debit(2, resource, name, kind=step, after=[1] if step == "STEP" else [])]
            self.send(name, "RunSaga", state, steps=steps, key=name, time_limit_ms=DAY_MS)
        self.send(f"{part} saga undoing", "Rollback", "DECIDED ABORTED", reason="the customer left")

    def add_settings(self, part: str) -> None:
        for name in (part, f"{part}-revoked"):
            self.tokens[name] = self.cluster.run("token", "create", name, "--role=client").strip()
        self.cluster.run("token", "revoke", f"{part}-revoked")
        settings = self.cluster.call("Operator/GetSettings")
        toml = f'{settings.toml}\n[tenants.{part}]\nclients = ["{part}"]\nkeys = 77\n'
        self.cluster.call("Operator/ChangeSettings", version=settings.version, toml=toml, note=NOTE)
        name = f"{part} tenant"
        self.send(name, "Commit", "ENDED COMMITTED", branches=[debit(1, "wallet", name)], token=self.tokens[part])

    def add_resources(self, part: str) -> None:
        for name, address in [("approval", "signal"), ("pause", "timer"), ("payments", "web"), (part, f"xa:{part}")]:
            if part == "snapshot" or name == part:
                self.cluster.run("resource", "add", name, address)
        # What `verdict resource confirm` stores. The log corrects the snapshot, and matches the database of the tests.
        identity = f"{SYSTEM}/{2 if part == 'snapshot' else 1}"
        self.cluster.run("resource", "add", "accounts", f"database:{identity}")

    def add_long_sagas(self, part: str) -> None:
        call = self.cluster.call

        def start(kind: str, *steps: dict[str, object]) -> bytes:
            name = f"{part} saga {kind}"
            xid = self.xids[name] = self.machine.new_postdated_xid(7)
            saga = {"xid": xid, "key": name, "steps": steps, "time_limit_ms": 3 * DAY_MS, "reply_when": "SUBMITTED"}
            call("Sagas/Run", saga=saga)
            if kind == "with dropped results":
                wait_for(f"{name} ends", lambda: self.cluster.state(xid) == "ENDED COMMITTED")
                return xid
            wait_for(f"{name} waits", lambda: call("Sagas/Find", xid=xid, details=True).steps[1].HasField("run"))
            self.waiting.append(name)
            return xid

        # Before version 5, an input had at most 4 KiB and a result 1 KiB.
        charge = step(1, "payments", {"id": f"charge-{part}", "note": "long " * 1000})
        receipt = step(3, "payments", {"charge": {"$result": "1/id"}, "approval": {"$result": "2"}})
        start("to approve", charge, step(2, "approval"), receipt)
        start("to reject", charge, step(2, "approval"))
        start("with dropped results", charge)
        first, last = debit(1, "wallet", f"{part} saga with a timer"), step(4, "payments", {"$result": "3"})
        xid = start("with a timer", first, step(2, "pause", "3h"), step(3, "approval"), last)
        call("Sagas/Signal", xid=xid, vote="PREPARED", result=b'{"by": "an early approval"}')
        for number in range(CROWD if part == "snapshot" else 0):
            start(f"in a crowd {number}", step(1, "payments", {"id": number}), step(2, "pause", "3h"))
        name = f"{part} saga kept aborted"
        call("Sagas/Run", **refused_saga(self.xid(name), name))

    def add_pack(self, part: str) -> None:
        """One entry ends these transactions, so the history writes their rows into one pack."""
        call, name = self.cluster.call, f"{part} pack"
        session = {"name": name, "epoch": call("Sessions/Open", name=name, instance=bytes([1] * 16)).epoch}
        for number in range(4):
            self.send(f"{name} {number}", "Begin", "ACTIVE", session=session)
        call("Sessions/Open", name=name, instance=bytes([2] * 16))

    def add_parked_step(self, part: str) -> None:
        """A retriable step cannot refuse, so it is parked if it refers to a value that does not exist."""
        call, name = self.cluster.call, f"{part} saga parked"
        receipt = {**step(2, "payments", {"$result": "1/missing"}), "kind": "RETRIABLE", "after": []}
        steps = [step(1, "payments", {"id": name}), receipt]
        self.send(name, "RunSaga", "DECIDED COMMITTED", steps=steps, key=name, time_limit_ms=DAY_MS)
        wait_for(f"{name} is listed", lambda: name in [parked.key for parked in call("WebSteps/ListParked").steps])

    def add_named_refusal(self, part: str) -> None:
        name = f"{part} saga declined"
        self.cluster.call("Sagas/Run", **declined_saga(self.xid(name), name))
        reason = self.cluster.call("Transactions/Get", xid=self.xid(name)).reason
        assert reason.text.startswith("step 2 (payments) refused: "), reason

    def add_claims(self, part: str) -> None:
        if part == "snapshot":
            self.cluster.run("resource", "add", "notices", "web")
        claims.record_claims(self.cluster, part, self.xid)

    def add_point(self, part: str) -> None:
        """The ledger keeps the latest point of each kind as a fact, so each part has a kind of its own."""
        kind = "DUMPS" if part == "snapshot" else "LOGS"
        self.cluster.call("Points/RecordPoint", name=part, resources=["accounts"], kind=kind, **NOTE)

    def add_repairs(self, part: str) -> None:
        """The log repairs the loss in the snapshot. Its own loss stays unrepaired."""
        self.cluster.call("Doctor/RecordRepair", service="wallet", note=NOTE)
        if part == "log":
            losses.repair_commit(self.cluster, "snapshot", NOTE)

    def add_bulk(self) -> None:
        """Commits with keys, all in one bucket. Each twentieth gets a name, so that the tests look it up."""
        self.cluster.restart(later_seconds=self.seconds_to_next_bucket())
        for number in range(BULK):
            key = f"bulk {number}"
            xid = self.machine.new_xid() if number % 20 else self.xid(key)
            self.cluster.call("Transactions/Begin", xid=xid, key=key)
            self.cluster.call("Transactions/Commit", xid=xid, branches=[debit(1, "wallet", key, vote="READ_ONLY")])

    def abandon_branch(self) -> None:
        """Prepares a branch of a marked xid and sends no hold, so that the leader aborts the transaction."""
        cluster, plain = self.cluster, self.machine.new_xid()
        xid = self.xids["log abandoned"] = plain[:6] + bytes.fromhex("7fd1b01c") + plain[10:]
        gid = f"verdict:{cluster.call('Operator/ClusterStatus').cluster.hex()}:{uuid.UUID(bytes=xid)}:1"
        with Machine() as host:
            postgres = Postgres(host, SYSTEM)
            postgres.sql(f"BEGIN; PREPARE TRANSACTION '{gid}'")
            (self.machine.folder / "accounts.dsn").write_text(postgres.url)
            cluster.restart()
            wait_for("the abandoned transaction is aborted", lambda: cluster.state(xid) == "ENDED ABORTED")
            disconnect_databases(self.machine)
            cluster.restart()

    def start_following_backup(self) -> None:
        command = [self.cluster.binary, "backup", "--follow", "following"]
        self.follower = self.machine.start("following", *command, env=self.cluster.client_variables())
        wait_for("the following backup has a snapshot", lambda: "can be restored" in self.machine.log("following"))

    def pack_following_backup(self) -> None:
        folder, index = self.machine.folder / "following", self.cluster.catch_up()
        wait_for("the backup is current", lambda: int((folder / "current").read_text().split()[0]) >= index)
        stop(self.follower)
        # With a later snapshot, the first log would be gone.
        files = ["identity", "current", "snapshot", "log-1", "sealed-keys-*", "sealed-outcomes-*"]
        self.cluster.release.pack("following", folder, files)

    def check_folders(self) -> None:
        later = ["sealed-keys-", "sealed-outcomes-"] if self.cluster.release.has_version_6 else []
        later += ["identities-at-"] if self.cluster.release.has_version_7 else []
        later += ["servers-at-", "losses-"] if self.cluster.release.has_version_8 else []
        later += ["facts-", "markers-at-", "services-at-"] if self.cluster.release.has_version_9 else []
        for folder in (self.machine.folder / f"node-{node}" for node in NODES):
            for section in ("open-part-", "remarks-part-", "raft.retired-", *later):
                assert any(folder.glob(f"section-{section}*")), f"the snapshot of {folder.name} has no {section}"

    def add_and_remove_node(self, node: int) -> None:
        cluster = self.cluster
        cluster.configure_joiner(node)
        cluster.start(node)
        process = cluster.running.pop(node)
        cluster.run("cluster", "add", node, self.machine.address(f"node-{node}"))
        cluster.run("cluster", "remove", node)
        assert process.wait(PATIENCE_SECONDS) == 0

    def reach_open_limit(self) -> None:
        """The first release counts heuristic transactions. Later rules would commit what it aborts here."""
        call, fillers = self.cluster.call, []
        # Long sagas have a limit of their own.
        uncounted = 0 if self.cluster.release.is_first else 2 + len(self.waiting)
        for _ in range(self.open_limit + uncounted - len(call("Transactions/List", limit=1000).transactions)):
            fillers.append(call("Transactions/Begin", xid=self.machine.new_xid()).xid)
        xid = self.xid("over the limit")
        with suppress(grpc.RpcError):
            call("Transactions/Commit", xid=xid, branches=[debit(1, "wallet", "over the limit", vote="PREPARED")])
        assert self.cluster.state(xid) == "ENDED ABORTED", self.cluster.state(xid)
        for xid in fillers:
            call("Transactions/Rollback", xid=xid, reason="makes room")

    def leave_unacknowledged_entry(self) -> bytes:
        cluster, xid = self.cluster, self.machine.new_xid()
        assert cluster.leader() == 1, "an election disturbed the recording: repeat it"
        cluster.kill(2)
        with suppress(grpc.RpcError):
            cluster.ask(1, "Transactions/Rollback", xid=xid, reason="never acknowledged", seconds=2)
        status = cluster.call("Operator/ClusterStatus")
        assert status.last_index > status.applied_index, "node 1 did not append its last entry: repeat the recording"
        cluster.kill(1)
        return xid
