"""Kubernetes on loopback: etcd, the API server and the controllers. Without a kubelet, tests set the pods' status."""

import contextlib
import http.client
import json
import os
import secrets
import ssl
import subprocess

from rig import ROOT
from rig.ports import free_ports, is_listening
from rig.waits import wait_for

PROGRAMS = ROOT / "target/servers/kubernetes/bin"
FOLDER_OF_HELM = ROOT / "target/servers/containers/bin"


class ControlPlane(contextlib.ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.token, self.servers = folder, secrets.token_hex(), {}
        self.certificate, self.kubeconfig = folder / "apiserver.crt", folder / "kubeconfig"
        # Nothing else of the user's environment, so that no command finds a real cluster.
        path = f"{PROGRAMS}:{FOLDER_OF_HELM}:{os.environ['PATH']}"
        self.variables = {"PATH": path, "HOME": folder, "KUBECONFIG": self.kubeconfig}
        self.port, *self.etcd_ports = free_ports(3)

    def start(self):
        clients, peers = (f"http://127.0.0.1:{port}" for port in self.etcd_ports)
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(self.certificate)}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps(config))
        (self.folder / "tokens").write_text(f"{self.token},test,test,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", self.folder / "accounts.key"], env=self.variables, check=True)
        self.serve(
            "etcd",
            f"--listen-client-urls={clients} --advertise-client-urls={clients} --listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers} --initial-cluster=default={peers} --unsafe-no-fsync",
        )
        self.wait_for("etcd listens", lambda: is_listening(clients.removeprefix("http://")))
        self.serve(
            "kube-apiserver",
            f"--etcd-servers={clients} --bind-address=127.0.0.1 --secure-port={self.port} --cert-dir=.",
            "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=192.0.2.0/24",
            "--token-auth-file=tokens --anonymous-auth=false --disable-admission-plugins=ServiceAccount",
            "--service-account-issuer=test --service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        )
        self.wait_for("the API server is ready", self.is_ready)
        self.serve(
            "kube-controller-manager",
            "--kubeconfig=kubeconfig --secure-port=0 --leader-elect=false --kube-api-qps=200",
            "--controllers=statefulset,disruption",
        )

    def serve(self, name, *flags):
        with open(self.folder / f"{name}.log", "w") as log:
            command = [PROGRAMS / name, *" ".join(flags).split()]
            server = subprocess.Popen(command, cwd=self.folder, env=self.variables, stdout=log, stderr=log)
        self.servers[name] = self.enter_context(server)
        self.callback(server.kill)

    def wait_for(self, what, condition):
        def check():
            for name, server in self.servers.items():
                assert server.poll() is None, (self.folder / f"{name}.log").read_text()[-2000:]
            return condition()

        return wait_for(what, check, 120, 0.1)

    def is_ready(self):
        with contextlib.suppress(OSError):
            return self.send("GET", "/readyz")[0] == 200

    def send(self, method, path, body=None):
        context = ssl.create_default_context(cafile=self.certificate)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=context, timeout=60)
        with contextlib.closing(connection):
            connection.request(method, path, body and json.dumps(body), headers)
            reply = connection.getresponse()
            return reply.status, reply.read()

    def call(self, method, path, body=None):
        """Returns None if the object does not exist."""
        status, text = self.send(method, path, body)
        assert status < 300 or status == 404, text
        return None if status == 404 else json.loads(text)
