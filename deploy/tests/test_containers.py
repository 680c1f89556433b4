"""Starts real nodes with what the Helm chart and the compose file describe, without Kubernetes or Docker."""

import contextlib
import http.client
import json
import re
import shutil
import ssl
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

import yaml
from common import GIVEN, run, wait_for
from machines import Machine, enter_own_network, publish_names
from rig import ROOT
from rig.tiers import only_in_full

OBSTACLE = enter_own_network()
HELM, COMPOSE = (ROOT / "target/servers/containers/bin" / name for name in ("helm", "docker-compose"))
CHART = ROOT / "deploy/helm"
BACKUPS = "/var/lib/verdict-backup"


def run_helm(*command, fails=False, **values):
    flags = ["--namespace=sales", "--kube-version=1.28.0", "--values=-"]
    return run(HELM, *command, CHART, *flags, input=json.dumps({"image": "verdict:1", **values}), fails=fails)


class Release:
    """Does with the rendered objects what Kubernetes does."""

    def __init__(self, secrets, **values):
        run_helm("lint", "--strict", **values)
        documents = yaml.safe_load_all(run_helm("template", "shop", **values))
        self.objects = {(each["kind"], each["metadata"]["name"]): each for each in documents}
        self.secrets, self.set = secrets, self.objects["StatefulSet", "shop"]["spec"]
        (self.container,) = self.set["template"]["spec"]["containers"]
        first = self.set["ordinals"]["start"]
        self.ordinals = range(first, first + self.set["replicas"])

    def host(self, ordinal):
        return f"shop-{ordinal}.{self.set['serviceName']}.sales.svc.cluster.local"

    def launch(self, spec, container, pod, ordinal=None):
        """Starts one container. Returns the paths of its volumes."""
        mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
        for path in mounts.values():
            pod.path(path).mkdir(parents=True, exist_ok=True)
        for volume in spec["volumes"]:
            if "persistentVolumeClaim" in volume:
                continue
            if "secret" in volume:
                files = self.secrets[volume["secret"]["secretName"]]
                files = {item["path"]: files[item["key"]] for item in volume["secret"].get("items", [])} or files
            else:
                files = self.objects["ConfigMap", volume["configMap"]["name"]]["data"]
            for name, text in files.items():
                pod.write(f"{mounts[volume['name']]}/{name}", text)
        fields, variables = {"metadata.labels['apps.kubernetes.io/pod-index']": str(ordinal)}, {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        for each in container["env"]:
            source = each.get("valueFrom")
            variables[each["name"]] = fields[source["fieldRef"]["fieldPath"]] if source else expand(each["value"])
        pod.start(map(expand, container["args"]), variables, container.get("command"))
        return mounts

    def initialize(self, ordinal, pod):
        """Returns whether the init containers have succeeded."""
        spec = self.set["template"]["spec"]
        for container in spec.get("initContainers", []):
            self.launch(spec, container, pod, ordinal)
            if pod.process.wait(timeout=120):
                return False
        return True

    def start(self, ordinal, pod):
        assert self.initialize(ordinal, pod)
        mounts = self.launch(self.set["template"]["spec"], self.container, pod, ordinal)
        wait_for("the pod has started", lambda: self.probe("startup", pod) == 200)
        (claim,) = self.set["volumeClaimTemplates"]
        assert any(pod.path(mounts[claim["metadata"]["name"]]).iterdir()), "the data is on the volume"

    def probe(self, kind, pod):
        assert pod.process.poll() is None, f"{pod.name} has exited"
        get = self.container[f"{kind}Probe"]["httpGet"]
        (port,) = [port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"]]
        if get["scheme"] == "HTTPS":
            # The kubelet neither checks nor shows a certificate.
            connection = http.client.HTTPSConnection(pod.ip, port, timeout=20, context=ssl._create_unverified_context())
        else:
            connection = http.client.HTTPConnection(pod.ip, port, timeout=20)
        with contextlib.suppress(OSError), contextlib.closing(connection):
            connection.request("GET", get["path"])
            return connection.getresponse().status

    def wait_until_ready(self, pods):
        publish_names(pods.values())
        wait_for("all pods are ready", lambda: all(self.probe("readiness", pod) == 200 for pod in pods.values()))


class Chart(unittest.TestCase):
    def test_wrong_values_are_refused(self):
        for values, error in [
            ({"insecure": False}, "set tlsSecret"),
            ({"image": ""}, "set image"),
            ({"founders": 2}, "founders"),
            ({"members": {"first": 4}}, "members.first"),
            ({"tlsSecrets": "x"}, "tlsSecrets"),
            ({"httpHosts": ["shop:80"]}, "httpHosts"),
            ({"backup": {"folder": "../x"}}, "folder"),
            ({"backup": {"folder": "x"}, "tlsSecret": "x"}, "set backup.tlsSecret"),
            ({"restore": {"path": "x"}, "founders": 1}, "creates one node"),
            ({"restore": {"path": "x"}, "members": {"first": 4, "last": 6}}, "creates one node"),
            ({"restore": {"path": "x"}, "members": {"first": 4, "last": 4}, "backup": {"folder": "x"}}, "new name"),
        ]:
            self.assertIn(error, run_helm("template", "shop", fails=True, **{"insecure": True, **values}))

    def test_only_an_installation_lets_empty_pods_form_a_cluster(self):
        def seconds_left(*flags, **values):
            documents = yaml.safe_load_all(run_helm("template", "shop", *flags, insecure=True, **values))
            (data,) = [each["data"] for each in documents if each["kind"] == "ConfigMap"]
            return int(data["formUntil"]) - time.time()

        self.assertAlmostEqual(seconds_left(), 3600, delta=60)
        self.assertLess(seconds_left("--is-upgrade"), 0)
        self.assertLess(seconds_left(members={"last": 3}), 0)

    def test_pods_find_each_other_before_they_are_ready_and_leave_one_at_a_time(self):
        release = Release({}, insecure=True)
        self.assertEqual(release.set["podManagementPolicy"], "Parallel")
        peers, clients = (release.objects["Service", name]["spec"] for name in (release.set["serviceName"], "shop"))
        self.assertEqual((peers["clusterIP"], peers["publishNotReadyAddresses"]), ("None", True))
        budget = release.objects["PodDisruptionBudget", "shop"]["spec"]
        self.assertEqual(budget["maxUnavailable"], 1)
        for selector in (peers["selector"], clients["selector"], budget["selector"]["matchLabels"]):
            self.assertEqual(selector, release.set["template"]["metadata"]["labels"])


@unittest.skipIf(OBSTACLE, OBSTACLE)
class Nodes(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def add_machine(self, name):
        machine = Machine(self.folder, name)
        self.addCleanup(machine.remove)
        return machine

    def make_certificates(self):
        (commands,) = re.findall(r"```sh\n(verdict init.*?)kubectl", (ROOT / "docs/install.md").read_text(), re.S)
        run("sh", "-ec", f'verdict() {{ "$0" "$@"; }}\n{commands}', GIVEN, cwd=self.folder)
        shop = self.folder / "shop"
        secrets = {"tls": {file.name: file.read_text() for file in (shop / "secret").iterdir()}}
        admin = [f"--ca={shop}/ca.pem", f"--cert={shop}/admin.pem", f"--key={shop}/admin.key", "--timeout=60s"]
        secrets["admin"] = {"tls.crt": (shop / "admin.pem").read_text(), "tls.key": (shop / "admin.key").read_text()}
        return secrets, admin

    def start_alone(self, release, pod=None):
        (ordinal,) = release.ordinals
        pod = pod or self.add_machine(release.host(ordinal))
        release.start(ordinal, pod)
        release.wait_until_ready({ordinal: pod})
        return pod

    def test_the_chart_with_tls_forms_a_cluster_and_survives_an_update(self):
        secrets, admin = self.make_certificates()
        release = Release(secrets, tlsSecret="tls")
        pods = {ordinal: self.add_machine(release.host(ordinal)) for ordinal in release.ordinals}
        for ordinal, pod in pods.items():
            release.start(ordinal, pod)
            self.assertEqual((release.probe("liveness", pod), release.probe("readiness", pod)), (200, 503))
        release.wait_until_ready(pods)
        pods[1].run("resource", "add", "wallet", "stream", *admin)

        secrets["dsn"] = {"bank.dsn": "host=/var/lib/absent user=bank dbname=bank"}
        config = 'open_metrics = true\n[resources]\nbank = "postgres"\n'
        config += '[databases.bank]\ndsn_file = "/etc/verdict/files/bank.dsn"'
        update = Release(secrets, tlsSecret="tls", filesSecret="dsn", config=config)
        self.assertNotEqual(update.set["template"]["metadata"], release.set["template"]["metadata"])
        for ordinal, pod in reversed(pods.items()):
            pod.stop()
            update.start(ordinal, pod)
            update.wait_until_ready(pods)
        self.assertIn("wallet", pods[3].run("settings", "show", *admin))

    @only_in_full
    def test_a_pod_that_has_lost_its_volume_forms_no_second_cluster(self):
        pod = self.start_alone(Release({}, insecure=True, founders=1))
        pod.stop()
        later = Release({}, insecure=True, founders=1, formUntil="2020-01-01T00:00:00Z")
        self.start_alone(later, pod).stop()
        shutil.rmtree(pod.path("/var/lib/verdict/data"))
        later.start(1, pod)
        wait_for("the node waits", lambda: "forms no cluster by itself" in pod.path("log").read_text())
        self.assertEqual(later.probe("readiness", pod), 503)

    @only_in_full
    def test_the_chart_grows_from_one_node_and_drops_it(self):
        release = Release({}, insecure=True, founders=1)
        pod = self.add_machine(release.host(1))
        release.start(1, pod)
        pods = {1: pod}
        release.wait_until_ready(pods)
        pod.run("resource", "add", "wallet", "stream", "--timeout=60s")

        steps = [{"last": 1}, {"last": 4}, {"first": 2, "last": 4}]
        joining, grown, shrunk = (Release({}, insecure=True, founders=1, members=members) for members in steps)
        self.assertNotEqual(joining.set["template"], release.set["template"])
        self.assertTrue(joining.set["template"] == grown.set["template"] == shrunk.set["template"], "no restarts")
        self.assertEqual(list(shrunk.ordinals), [2, 3, 4])
        pod.stop()
        joining.start(1, pod)
        joining.wait_until_ready(pods)
        added = []
        for ordinal in grown.ordinals[1:]:
            pods[ordinal] = self.add_machine(grown.host(ordinal))
            grown.start(ordinal, pods[ordinal])
            added += [str(ordinal), f"{grown.host(ordinal)}:7401"]
        publish_names(pods.values())
        pod.run("cluster", "add", *added, "--timeout=60s")
        grown.wait_until_ready(pods)

        pods[2].run("cluster", "remove", "1", "--timeout=60s")
        self.assertEqual(pods.pop(1).process.wait(timeout=60), 0)
        pods[4].stop()
        shrunk.start(4, pods[4])
        shrunk.wait_until_ready(pods)
        self.assertIn("wallet", pods[4].run("settings", "show", "--timeout=60s"))

    @only_in_full
    def test_the_chart_restores_once_despite_an_interruption_and_then_grows(self):
        secrets, admin = self.make_certificates()

        def render(last=2, **restore):
            return Release(secrets, tlsSecret="tls", founders=1, members={"first": 2, "last": last}, restore=restore)

        old = self.start_alone(Release(secrets, tlsSecret="tls", founders=1))
        old.run("resource", "add", "wallet", "stream", *admin)
        release = render(path="monday", skew="10m")
        pod = self.add_machine(release.host(2))
        pod.path(BACKUPS).mkdir()
        old.run("backup", pod.path(BACKUPS) / "monday", *admin)
        old.stop()
        self.assertFalse(release.initialize(2, old), "the volume of an old node")
        self.assertIn("never used", old.path("log").read_text())
        self.assertFalse(render(path="monday", stoppedAt="noon").initialize(2, pod))

        pod.write("/bin/mv", "#!/bin/sh\nkill -KILL $PPID")
        pod.path("/bin/mv").chmod(0o755)
        self.assertFalse(release.initialize(2, pod), "killed before its last step")
        pod.path("/bin/mv").unlink()
        self.start_alone(release, pod)
        pod.run("resource", "add", "seats", "stream", *admin)
        pod.stop()
        self.assertFalse(render(path="tuesday").initialize(2, pod))
        self.start_alone(release, pod)

        grown = render(last=3)
        pods = {2: pod, 3: self.add_machine(grown.host(3))}
        grown.start(3, pods[3])
        publish_names(pods.values())
        pod.run("cluster", "add", "3", f"{grown.host(3)}:7401", *admin)
        grown.wait_until_ready(pods)
        for resource in ("wallet", "seats"):
            self.assertIn(resource, pods[3].run("settings", "show", *admin))

    def test_the_chart_restores_from_its_following_backup(self):
        secrets, admin = self.make_certificates()
        values = {"tlsSecret": "tls", "founders": 1}
        release = Release(secrets, **values, backup={"folder": "first", "tlsSecret": "admin"})
        old, follower = self.start_alone(release), self.add_machine("backup")
        old.run("resource", "add", "wallet", "stream", *admin)
        publish_names([old, follower])
        spec = release.objects["Deployment", "shop-backup"]["spec"]["template"]["spec"]
        (container,) = spec["containers"]
        volume = follower.path(release.launch(spec, container, follower)["backup"])

        def is_whole():
            assert follower.process.poll() is None, "the backup has exited"
            return not subprocess.run([GIVEN, "restore", "--check", volume / "first"], capture_output=True).returncode

        wait_for("the backup is whole", is_whole)
        self.assertEqual(follower.get(container["ports"][0]["containerPort"], "/metrics"), 200)
        follower.remove()
        old.stop()

        restored = Release(secrets, **values, members={"first": 2, "last": 2}, restore={"path": "first"})
        pod = self.add_machine(restored.host(2))
        shutil.copytree(volume, pod.path(BACKUPS))
        self.assertIn("wallet", self.start_alone(restored, pod).run("settings", "show", *admin))

    @only_in_full
    def test_the_json_api_replies_under_the_names_of_the_services_and_the_pod(self):
        pod = self.start_alone(Release({}, insecure=True, founders=1, httpHosts=["shop.example"]))
        self.assertEqual(pod.get(7480, "/v1/transactions"), 200)
        self.assertEqual(pod.get(7480, "/v1/transactions", "other.example"), 421)
        endings = ("", ".sales", ".sales.svc", ".sales.svc.cluster.local", ".sales.svc.cluster.local.")
        hosts = [name + ending for name in ("shop", "shop-nodes", "shop-1.shop-nodes") for ending in endings]
        for host in (*hosts, "shop-1", "shop.example"):
            self.assertEqual(pod.get(7480, "/v1/transactions", host), 200, host)

    def test_the_compose_file_forms_a_cluster(self):
        services = json.loads(run(COMPOSE, "-f", ROOT / "deploy/compose.yaml", "config", "--format=json"))["services"]
        machines = {self.add_machine(name): service for name, service in services.items()}
        for machine, service in machines.items():
            self.assertTrue(Path(service["build"]["context"], service["build"]["dockerfile"]).is_file())
            self.assertEqual({port["host_ip"] for port in service["ports"]}, {"127.0.0.1"})
            machine.start(service["command"], service["environment"])
        publish_names(machines)
        for machine, service in machines.items():
            # As from Docker's host, where the names of the nodes are unknown.
            node = f"--node={machine.ip}:{service['ports'][0]['target']}"
            run(GIVEN, "resource", "add", machine.name, "stream", node, "--timeout=60s")
            machine.run(*service["healthcheck"]["test"][2:], "--timeout=60s")
            self.assertTrue(any(machine.path(service["volumes"][0]["target"]).iterdir()))
            for host in (machine.name, f"verdict-{machine.name}-1"):
                self.assertEqual(machine.get(7480, "/v1/cluster", host), 200, host)


if __name__ == "__main__":
    unittest.main(buffer=True, verbosity=2)
