"""Upgrades and rolls back the chart with Helm and Kubernetes' controllers, and watches which pods they delete."""

import itertools
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

import yaml
from common import run
from control_plane import ControlPlane
from rig import ROOT
from rig.tiers import only_in_full

FOLDER = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
CHART = ROOT / "deploy/helm"
# The charts of the releases 0.2.0 and 0.1.2, by their commits. The older one shows that the trials find its faults.
RELEASED, UNSAFE = FOLDER / "7981ca6f", FOLDER / "74d4b98"
plane = unittest.enterModuleContext(ControlPlane(FOLDER))
namespaces = (f"test-{number}" for number in itertools.count())


@only_in_full
def setUpModule():
    for chart in (RELEASED, UNSAFE):
        chart.mkdir()
        run("git", "archive", f"--output={chart}.tar", f"{chart.name}:deploy/helm", cwd=ROOT)
        run("tar", "-xf", f"{chart}.tar", cwd=chart)
    plane.start()


class Release:
    """An installation in a namespace of its own, whose pods are ready."""

    def __init__(self, chart, *flags):
        self.namespace = next(namespaces)
        self.api = f"/api/v1/namespaces/{self.namespace}"
        self.flags = [f"--namespace={self.namespace}", f"--kubeconfig={plane.kubeconfig}"]
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace, "labels": labels}})
        self.helm("install", chart, "--set=image=verdict:1,insecure=true", *flags)
        self.set_ready(True, *self.settle())

    def helm(self, verb, *arguments, fails=False):
        return run("helm", verb, "shop", *arguments, *self.flags, env=plane.variables, fails=fails)

    def upgrade(self, values, chart=CHART, fails=False):
        return self.helm("upgrade", chart, "--reuse-values", f"--set={values}", fails=fails)

    def start(self, *command):
        """Returns the process, and a function that reads its output so far."""
        log = FOLDER / f"{self.namespace}.log"
        with open(log, "w") as file:
            process = subprocess.Popen([*command, *self.flags], env=plane.variables, stdout=file, stderr=file)
        plane.enter_context(process)
        plane.callback(process.kill)
        return process, log.read_text

    def roll_back(self, revision):
        """Runs the command of the hook, if there is one. Returns whether Helm has succeeded."""
        path = f"{self.api}/pods/shop-rollback-check"
        helm, output = self.start("helm", "rollback", "shop", str(revision))

        def has_ended():
            pod = plane.call("GET", path)
            if pod and pod["status"]["phase"] == "Pending":
                (container,) = pod["spec"]["containers"]
                variables = {"PATH": os.defpath}
                for each in container["env"]:
                    source = each["valueFrom"]["configMapKeyRef"]
                    data = plane.call("GET", f"{self.api}/configmaps/{source['name']}")["data"]
                    if source["key"] in data or not source.get("optional"):
                        variables[each["name"]] = data[source["key"]]
                has_failed = subprocess.run(container["command"], env=variables, capture_output=True).returncode
                plane.call("PATCH", f"{path}/status", {"status": {"phase": "Failed" if has_failed else "Succeeded"}})
            return helm.poll() is not None

        plane.wait_for("the rollback ends", has_ended)
        print(output())
        return helm.returncode == 0

    def pods(self):
        pods = plane.call("GET", f"{self.api}/pods?labelSelector=app.kubernetes.io/name=verdict")["items"]
        return {int(pod["metadata"]["name"].removeprefix("shop-")): pod for pod in pods}

    def images(self):
        return {node: int(pod["spec"]["containers"][0]["image"][-1]) for node, pod in self.pods().items()}

    def settle(self):
        """Waits until the controller has acted on the present state. Returns the identities of the pods."""

        def find():
            found = plane.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/shop")
            pods, status = self.pods(), found["status"]
            conditions = [each for pod in pods.values() for each in pod["status"].get("conditions", [])]
            ready = sum((each["type"], each["status"]) == ("Ready", "True") for each in conditions)
            seen = status.get("observedGeneration"), status["availableReplicas"], len(pods)
            return seen == (found["metadata"]["generation"], ready, found["spec"]["replicas"]) and pods

        return {node: pod["metadata"]["uid"] for node, pod in plane.wait_for("the controller has acted", find).items()}

    def set_ready(self, is_ready, *nodes):
        # Since long ago, so that nothing waits for minReadySeconds.
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": "2020-01-01T00:00:00Z"}
        for node in nodes:
            status = {"phase": "Running", "conditions": [condition]}
            assert plane.call("PATCH", f"{self.api}/pods/shop-{node}/status", {"status": status})

    def restart(self, *flags):
        self.script, self.output = self.start(CHART / "restart.sh", "shop", *flags)

    def expect(self, text, *images):
        """Waits until the script's last line has the text, and the pods have these versions of the image."""

        def is_reached():
            has_ended = self.script.poll() is not None
            found = self.images()
            if self.output().strip().endswith(text) and found == dict(enumerate(images, 1)):
                return True
            assert not has_ended, f"{found}\n{self.output()}"

        try:
            plane.wait_for(f"{text}, with images {images}", is_reached)
        finally:
            print(self.output())


def lost_by_upgrade(installed, chart, *flags):
    """The ready pods that an upgrade deletes while another is down."""
    release = Release(installed, *flags)
    release.set_ready(False, 1)
    before = release.settle()
    for image in ("verdict:2", "verdict:3"):
        release.upgrade(f"image={image}", chart)
        release.settle()
    return {node for node, _ in before.items() - release.settle().items()} - {1}


def lost_by_rollback(chart):
    """The pods that a rollback to the founders deletes, and the release."""
    release = Release(chart)
    release.upgrade("members.last=5", chart)
    release.set_ready(True, *release.settle())
    release.set_ready(False, 1, 2)
    release.upgrade("members.first=3", chart)
    before = release.settle()
    release.roll_back(1)
    return {node for node, _ in before.items() - release.settle().items()}, release


class Updates(unittest.TestCase):
    def test_the_unsafe_chart_loses_the_majority_in_both_trials(self):
        self.assertEqual(lost_by_upgrade(UNSAFE, UNSAFE), {3})
        self.assertLessEqual({4, 5}, lost_by_rollback(UNSAFE)[0])

    def test_an_upgrade_deletes_no_pod_while_one_is_down(self):
        # Helm 3 patches on the client's side.
        for flag in ("--server-side=true", "--server-side=false"):
            with self.subTest(flag):
                self.assertEqual(lost_by_upgrade(RELEASED, CHART, flag), set())

    def test_a_rollback_across_a_change_of_members_is_refused(self):
        lost, release = lost_by_rollback(CHART)
        self.assertEqual(lost, set())
        before = release.settle()
        self.assertFalse(release.roll_back(2))
        # Helm leaves a refused rollback pending, and this ends it.
        self.assertTrue(release.roll_back(3))
        release.upgrade("image=verdict:2")
        self.assertEqual(release.settle(), before)

    def test_upgrades_that_drop_members_are_refused(self):
        release = Release(CHART)
        self.assertIn("node 1 still serves", release.upgrade("members.first=3", fails=True))
        self.assertIn("founders must stay", release.upgrade("founders=1", fails=True))
        release.upgrade("members.last=3")
        self.assertIn("node 2 still serves", release.upgrade("members.last=1", fails=True))
        self.assertIn("must stay set", release.helm("upgrade", CHART, "--set=image=x,insecure=true", fails=True))

    def test_restarts_wait_for_pods_that_fail_before_or_meanwhile_and_can_be_rolled_back(self):
        release = Release(CHART)
        release.set_ready(False, 2)
        release.upgrade("image=verdict:2")
        release.restart()
        release.expect("ready: shop-2", 1, 2, 1)
        release.set_ready(True, 2)
        release.expect("ready: shop-1", 2, 2, 1)
        release.set_ready(False, 2)
        release.set_ready(True, 1)
        release.expect("ready: shop-2", 2, 2, 1)
        release.script.kill()

        before = release.settle()
        self.assertTrue(release.roll_back(1))
        self.assertEqual(release.settle(), before)
        release.restart()
        release.expect("ready: shop-2", 2, 1, 1)
        release.set_ready(True, 2)
        release.expect("ready: shop-1", 1, 1, 1)
        release.set_ready(True, 1)
        self.assertEqual(release.script.wait(120), 0)
        self.assertEqual(release.settle()[3], before[3])

    def test_a_restart_needs_consent_to_downtime_and_obeys_the_budget(self):
        release = Release(CHART, "--set=founders=1")
        release.upgrade("image=verdict:2")
        release.restart()
        release.expect("add --allow-downtime.", 1)
        self.assertEqual(release.script.wait(120), 1)
        budget = f"/apis/policy/v1/namespaces/{release.namespace}/poddisruptionbudgets/shop"
        plane.call("PATCH", budget, {"spec": {"maxUnavailable": 0}})
        release.restart("--allow-downtime")
        release.expect("disruption budget.", 1)
        plane.call("PATCH", budget, {"spec": {"maxUnavailable": 1}})
        release.expect("ready: shop-1", 2)
        release.script.kill()

    def test_no_pod_changes_in_an_upgrade_of_the_released_chart_or_a_rollback_to_it(self):
        release = Release(RELEASED)
        release.set_ready(False, 1)
        before = release.settle()
        for _ in range(2):
            release.upgrade("image=verdict:2")
        self.assertEqual(release.settle(), before)
        self.assertTrue(release.roll_back(1))
        self.assertEqual((release.settle(), release.images()), (before, {1: 1, 2: 1, 3: 1}))

    def test_the_volume_of_the_backup_outlives_the_release_and_serves_a_restore(self):
        release = Release(RELEASED)
        release.upgrade("backup.folder=first")
        path = f"{release.api}/persistentvolumeclaims/shop-backup"
        claim = plane.call("GET", path)["metadata"]
        follower = plane.call("GET", f"/apis/apps/v1/namespaces/{release.namespace}/deployments/shop-backup")
        selector = plane.call("GET", f"{release.api}/services/shop")["spec"]["selector"]
        self.assertFalse(selector.items() <= follower["spec"]["template"]["metadata"]["labels"].items())

        values = "image=verdict:1,insecure=true,members.first=4,members.last=4,restore.path=first,backup.folder="
        self.assertIn("helm uninstall first", release.upgrade(values, fails=True))
        release.helm("uninstall")
        release.helm("install", CHART, f"--set={values}")
        plane.wait_for("the new pod exists", lambda: 4 in release.pods())
        # No garbage collector runs.
        for node in (1, 2, 3):
            plane.call("DELETE", f"{release.api}/pods/shop-{node}")
        volumes = [volume.get("persistentVolumeClaim") for volume in release.pods()[4]["spec"]["volumes"]]
        self.assertIn({"claimName": claim["name"], "readOnly": True}, volumes)
        before = release.settle()
        release.upgrade("restore.path=,members.last=6")
        self.assertEqual(release.settle()[4], before[4])
        self.assertEqual([each["name"] for each in release.pods()[5]["spec"]["initContainers"]], ["bootstrap"])
        release.upgrade("backup.folder=second")
        kept = plane.call("GET", path)["metadata"]
        self.assertEqual((kept["uid"], kept.get("deletionTimestamp")), (claim["uid"], None))


class Dumps(unittest.TestCase):
    def test_the_cron_job_and_its_pod_are_accepted(self):
        job, strictly = yaml.safe_load((ROOT / "deploy/dump-cronjob.yaml").read_text()), "?fieldValidation=Strict"
        release = Release(CHART)
        self.assertTrue(plane.call("POST", f"/apis/batch/v1/namespaces/{release.namespace}/cronjobs{strictly}", job))
        pod = job["spec"]["jobTemplate"]["spec"]["template"] | {"metadata": {"name": "dump"}}
        self.assertTrue(plane.call("POST", f"{release.api}/pods{strictly}", pod))


if __name__ == "__main__":
    unittest.main(buffer=True, verbosity=2)
