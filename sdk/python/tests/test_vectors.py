"""The rules that all clients share: sdk/vectors.json. Needs no cluster.

Usage: python test_vectors.py
"""

import json
import unittest
import uuid
from dataclasses import replace
from pathlib import Path

import grpc
import verdict
from psycopg.conninfo import conninfo_to_dict
from rig.tiers import new_random
from verdict._db._locations import locate, mysql_options
from verdict._participant import _rules
from verdict._participant._rules import Row, State
from verdict._rpc import _api
from verdict._rpc._calls import Retry, classify
from verdict._rpc._holds import marked_xid
from verdict._transaction._database_check import MYSQL_SERVER, POSTGRES_SERVER
from verdict._transaction._databases import evidence, name_of
from verdict._transaction._names import session_name
from verdict._transaction._postgres import POSITION
from verdict.context import TransactionContext
from verdict.types import new_xid, postdated_xid

VECTORS = json.loads((Path(__file__).parents[2] / "vectors.json").read_text())


class Vectors(unittest.TestCase):
    def test_session_names(self):
        for vector in VECTORS["session_names"]:
            if not vector["seconds"]:
                name = session_name(vector["own"], bytes.fromhex(vector["cluster"]), uuid.UUID(vector["xid"]))
                self.assertEqual(name, vector["name"])

    def test_marked_xids(self):
        for vector in VECTORS["marked_xids"]:
            self.assertEqual(str(marked_xid(vector["now_ms"], bytes.fromhex(vector["random"]))), vector["xid"])

    def test_postdated_xids(self):
        for vector in VECTORS["postdated_xids"]:
            xid = postdated_xid(vector["now_ms"], vector["time_limit_ms"], bytes.fromhex(vector["random"]))
            self.assertEqual(xid and str(xid), vector["xid"])

    def test_a_connection_string_names_the_same_server_as_in_rust(self):
        def read(text):
            kind, text = locate(text)
            if kind == "mysql":
                options = mysql_options(text)
                return [f"{options['host']} port {options['port']}"], options["database"]
            options = conninfo_to_dict(text)
            hosts, ports = options["host"].split(","), options.get("port", "").split(",")
            ports *= len(hosts) // len(ports)
            return [f"{host} port {port or 5432}" for host, port in zip(hosts, ports)], options["dbname"]

        for vector in VECTORS["connection_strings"]:
            with self.subTest(vector["text"]):
                if "servers" in vector and vector.get("only") != "rust":
                    self.assertEqual(read(vector["text"]), (vector["servers"], vector["database"]))
                else:
                    self.assertRaises(ValueError, read, vector["text"])

    def test_names_and_evidence_in_postgres(self):
        for vector in VECTORS["postgres"]:
            cluster, xid = bytes.fromhex(vector["cluster"]), uuid.UUID(vector["xid"])
            self.assertEqual(name_of(cluster, xid, vector["branch"]), vector["name"])
        for vector in VECTORS["evidence"]:
            numbers = [vector[name].encode() for name in ("transaction", "system", "timeline", "position") if name in vector]
            self.assertEqual(evidence(*numbers), vector["payload"].encode())

    def test_the_expressions_for_database_servers(self):
        self.assertEqual({"postgres": POSTGRES_SERVER, "mysql": MYSQL_SERVER}, VECTORS["database_servers"])
        self.assertEqual(POSITION, VECTORS["postgres_position"])

    def test_transaction_context(self):
        written, read, refused, calls = [VECTORS["context"][name] for name in ("written", "read", "refused", "calls")]
        for vector in written:
            context = TransactionContext(uuid.UUID(vector["xid"]), vector["branch"])
            self.assertEqual([list(header) for header in context.metadata()], vector["headers"])
        for vector in written + read:
            context = TransactionContext(uuid.UUID(vector["xid"]), vector["branch"])
            self.assertEqual(TransactionContext.read(vector["headers"]), context, vector)
        for headers in refused:
            with self.assertRaises(ValueError, msg=headers):
                TransactionContext.read(headers)
        for vector in calls:
            context = TransactionContext(new_xid(), vector["branch"])
            if "call" in vector:
                self.assertEqual(context.call(vector["step"]).branch, vector["call"], vector)
            else:
                with self.assertRaises(ValueError, msg=vector):
                    context.call(vector["step"])

    def test_errors(self):
        codes = _api.message("ErrorDetail").DESCRIPTOR.enum_types_by_name["Code"].values_by_name
        for vector in VECTORS["errors"]:
            detail = vector.get("detail", "CODE_UNSPECIFIED")
            # A detail of a later version has a code without a name.
            step = classify(grpc.StatusCode[vector["status"]], codes[detail].number if detail in codes else 999)
            found = (step.value, None) if isinstance(step, Retry) else ("REFUSED", step)
            self.assertEqual(found, (vector["next"], vector.get("refusal")), vector)

    def test_details(self):
        def read(trailer):
            found = _api.error_detail([("grpc-status-details-bin", trailer)])
            return found and [found.code, found.leader_address, found.retry_after_ms]

        rng = new_random()
        for vector in VECTORS["details"]:
            self.assertEqual(read(bytes.fromhex(vector["trailer"])), vector.get("detail"), vector)
        for _ in range(3000):
            trailer = b"\x08\x0e\x12\x02no\x1a" + bytes([rng.randrange(9)]) + rng.randbytes(rng.randrange(12))
            self.assertIsNone(read(trailer), trailer)

    def test_participant(self):
        branch = verdict.Branch(new_xid(), 1, "seats", b"", verdict.Stamp(b"", 1, 1, 0))
        fence = replace(branch, fence=True)
        calls = {
            "PREPARE": (_rules.on_prepare, branch, "PREPARED"),
            "COMMIT": (_rules.on_commit, branch, "DONE"),
            "ROLLBACK": (_rules.on_rollback, branch, "DONE"),
            "COMMIT_ONE_PHASE": (_rules.on_one_phase, branch, "COMMITTED"),
            "FENCE": (_rules.on_one_phase, fence, "COMMITTED"),
            "FENCE_BY_HAND": (_rules.on_one_phase, replace(fence, is_step=True, by_hand=True), "COMMITTED"),
        }
        for vector in VECTORS["participant"]:
            rule, call, success = calls[vector["call"]]
            refusal = verdict.Refusal("sold out") if vector.get("state") == "REFUSED" else None
            row = Row(State[vector["state"]], refusal=refusal) if "state" in vector else None
            plan = rule(row, vector.get("expired", False), call)
            match plan.answer:
                case verdict.Refusal():
                    reply = "REFUSED" if rule is _rules.on_prepare else "FENCED"
                case verdict.ReadOnly():
                    reply = "READ_ONLY"
                case verdict.Settled():
                    reply = plan.answer.settlement
                case _:
                    reply = None if plan.run == "reserve" else success
            self.assertEqual(reply, vector.get("reply"), vector)
            self.assertEqual(getattr(plan.answer, "retryable", False), vector.get("retryable", False), vector)
            self.assertEqual(plan.run.upper(), vector.get("run", ""), vector)
            self.assertEqual(plan.row and plan.row.state.name, vector.get("next"), vector)


if __name__ == "__main__":
    unittest.main()
