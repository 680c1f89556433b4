"""The API, commands and configuration keys of each release may only grow. Each comparison is also shown to fail.

test_clusters.py compares the metrics and the JSON of commands, which need a cluster with data.
"""

import json
import unittest

import surface
from api import compile_descriptors, fetch
from cluster import Cluster
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from machine import ROOT, Machine
from release import FIRST, LATER_RELEASES, RELEASES
from rig import BINARY


def named(items, name):
    return next(item for item in items if item.name == name)


def lost_in_grpc(release, descriptors):
    released = surface.grpc_facts(release.read_bytes("api.binpb"), with_names=not release.is_first)
    return sorted(released - surface.grpc_facts(descriptors, with_names=not release.is_first))


class Interfaces(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.machine = Machine()
        self.addCleanup(self.machine.close)

    def start_one_node(self, release, keys=""):
        cluster = Cluster(self.machine, release, BINARY)
        cluster.configure(keys)
        del cluster.variables["VERDICT_NODES__2"], cluster.variables["VERDICT_NODES__3"]
        cluster.start(1)
        cluster.leader()
        return cluster

    def test_grpc(self):
        for release in RELEASES:
            self.assertEqual(lost_in_grpc(release, compile_descriptors(ROOT)), [], release)

    def test_a_change_of_grpc_is_noticed(self):
        for change, is_on_the_wire in [
            (lambda file: setattr(named(file.message_type, "Reason").field[0], "number", 99), True),
            (lambda file: setattr(named(file.message_type, "Reason").field[0], "type", 4), True),
            (lambda file: setattr(named(file.message_type, "Reason").field[0], "name", "other"), False),
            (lambda file: named(file.enum_type, "Vote").value.pop(1), True),
            (lambda file: named(file.service, "Sessions").method.pop(0), True),
        ]:
            changed = FileDescriptorSet.FromString(compile_descriptors(ROOT))
            change(named(changed.file, "verdict/v1/verdict.proto"))
            for release in LATER_RELEASES:
                self.assertTrue(lost_in_grpc(release, changed.SerializeToString()), release)
            self.assertEqual(bool(lost_in_grpc(FIRST, changed.SerializeToString())), is_on_the_wire)

    def test_openapi(self):
        self.start_one_node(LATER_RELEASES[-1])
        today = surface.openapi_facts(json.loads(fetch(self.machine, 1, "/openapi.json")))
        for release in LATER_RELEASES:
            self.assertEqual(sorted(surface.openapi_facts(release.read("openapi")) - today), [], release)

    def test_a_change_of_openapi_is_noticed(self):
        for document in [release.read("openapi") for release in LATER_RELEASES]:
            text, released = json.dumps(document), surface.openapi_facts(document)
            for old, new in [
                ('"post"', '"put"'),
                ('"log_index"', '"index"'),
                ('"integer"', '"string"'),
                ('"required": [', '"required": ["more", '),
            ]:
                self.assertTrue(released - surface.openapi_facts(json.loads(text.replace(old, new))), old)

    def test_commands_flags_and_variables(self):
        invented = {"tx none", "tx list --none", "tx list --none=", "tx list --output=none", "tx list --in-doubt="}
        invented |= {"tx list --limit", "tx list --node= $VERDICT_NONE"}
        released = {fact for release in RELEASES for fact in release.read("commands")}
        self.assertIn("tx list -o=", released)
        removed = {fact for fact in released if fact.startswith("participant --")} - {"participant --help"}
        removed.add("tx watch --xid=")
        removed |= {f"resource losses --{flag}=" for flag in ("point", "dumped-at", "restored-at")}
        self.assertEqual(surface.lost_commands(self.machine, BINARY, released | invented), invented | removed)

    def test_a_removed_flag_is_refused_with_its_replacement(self):
        for line, replacement in [
            ("participant --kind=wallet", "`verdict participant run`"),
            ("resource losses --point folder", "`verdict resource losses` without this flag"),
            ("tx watch --xid 1", "`verdict tx watch XID`"),
        ]:
            result = self.machine.attempt(BINARY, *line.split())
            self.assertEqual(result.returncode, 2)
            self.assertIn(replacement, result.stderr)

    def test_a_change_of_json_or_metrics_is_noticed(self):
        released = surface.json_facts("tx", {"words": [{"at_ms": 1}]})
        self.assertFalse(released - surface.json_facts("tx", {"words": [{"at_ms": 2, "more": 3}]}))
        for changed in [{"notes": [{"at_ms": 1}]}, {"words": [{"at_ms": "1"}]}, {"words": []}]:
            self.assertTrue(released - surface.json_facts("tx", changed))
        catalog = self.machine.run(BINARY, "metrics", "list")
        for release in LATER_RELEASES:
            released = set(release.read("metrics")) & surface.metric_facts(catalog, "")
            for old in ("verdict_leads", "counter", "outcome"):
                self.assertTrue(released - surface.metric_facts(catalog.replace(old, "other"), ""), old)

    def refusal_of(self, keys, *, as_variables):
        """`resource check` reads the configuration as a node does. With a valid one it prints a report."""
        variables = {f"VERDICT_{key.upper().replace('.', '__')}": value.strip('"') for key, value in keys.items()}
        variables = {name: value for name, value in variables.items() if as_variables and "TLS" not in name}
        lines = [f"{key} = {value}\n" for key, value in keys.items() if not as_variables or key.startswith("tls.")]
        (self.machine.folder / "node.toml").write_text("".join(lines))
        result = self.machine.attempt(BINARY, *"resource check --all --config=node.toml".split(), env=variables)
        return None if "bank" in result.stdout else result.stderr

    def test_configuration_keys_and_their_variables(self):
        machine = self.machine
        (machine.folder / "bank.dsn").write_text(f"postgres://bank@{machine.address('nothing')}/bank")
        machine.run(BINARY, "init", "--cluster=example", f"--nodes={machine.host}", "--out=init")
        for file in (machine.folder / "init/node-1").iterdir():
            file.rename(machine.folder / file.name)
        self.assertEqual(sum(key.endswith("_ms") for key in FIRST.read("keys")), 16)
        for release, as_variables in [(release, flag) for release in RELEASES for flag in (False, True)]:
            with self.subTest(release=release.version, as_variables=as_variables):
                keys = release.read("keys")
                for key in [key for key in keys if key.endswith("_ms") or key == "bare_error_details"]:
                    self.assertIn(" is removed: ", self.refusal_of(keys, as_variables=as_variables))
                    value = keys.pop(key)
                    if key.endswith("_ms"):
                        keys[key.removesuffix("_ms")] = f'"{value}ms"'
                self.assertIsNone(self.refusal_of(keys, as_variables=as_variables))
                self.assertIn("log.none", self.refusal_of({**keys, "log.none": "1"}, as_variables=as_variables))


if __name__ == "__main__":
    unittest.main()
