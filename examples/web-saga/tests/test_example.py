"""Runs the example with curl alone, kills the leader and each service, and compares the books.

Usage: test_example.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import subprocess
import sys
import tempfile
import time
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from rig import BINARY
from rig.ports import free_ports
from rig.waits import LIMIT, wait_for
from verdict._nodes import spawn_node

EXAMPLE = Path(__file__).resolve().parents[1]


SERVICES = {"rooms": 8101, "payments": 8102, "mail": 8103}
NODES = [1, 2, 3]
FATES = ["approved", "rejected", "approved", "declined", "approved", "cancelled"]


def wait_for_reply(what, read):
    """An empty list is a reply too."""
    return wait_for(what, lambda: (reply := read()) is not None and [reply], LIMIT, pause=0.1)[0]


def curl(port, path, *arguments):
    """The JSON of a reply with status 200. None if the server is down or cannot tell."""
    command = ["curl", "-s", "--noproxy", "*", "-m", "30", "-w", "\n%{http_code}", f"127.0.0.1:{port}{path}"]
    done = subprocess.run([*command, *arguments], capture_output=True, text=True)
    body, _, status = done.stdout.rpartition("\n")
    if done.returncode or status == "503":
        return None
    assert status == "200", f"{path}: {status} {body}"
    return json.loads(body)


class Hotel(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder, self.processes = Path(folder.name), {}
        documented = [7401, 7402, 7403, 7481, 7482, 7483, *SERVICES.values()]
        self.ports = dict(zip(documented, free_ports(9), strict=True))
        config = (EXAMPLE / "node.toml").read_text()
        for port, free in self.ports.items():
            config = config.replace(f":{port}", f":{free}")
        (self.folder / "node.toml").write_text(config)
        self.addCleanup(lambda: [self.kill(name) for name in list(self.processes)])
        for name in [*SERVICES, *NODES]:
            self.start(name)

    def start(self, name):
        if name in SERVICES:
            command = [sys.executable, EXAMPLE / "services.py", name, str(self.ports[SERVICES[name]]), "data"]
            self.processes[name] = subprocess.Popen(command, cwd=self.folder, env={}, stderr=subprocess.DEVNULL)
        else:
            http = f"127.0.0.1:{self.ports[7480 + name]}"
            variables = {"VERDICT_NODE": str(name), "VERDICT_DATA": f"{self.folder}/data/{name}", "VERDICT_HTTP": http}
            self.processes[name] = spawn_node(BINARY, self.folder / "node.toml", self.folder / f"{name}.log", variables)

    def kill(self, name):
        with self.processes.pop(name) as process:
            process.kill()

    def call(self, path, *arguments):
        def at_any_node():
            replies = (curl(self.ports[7480 + node], path, *arguments) for node in NODES)
            return next((reply for reply in replies if reply is not None), None)

        return wait_for_reply(path, at_any_node)

    def books(self, service):
        return wait_for_reply(service, lambda: curl(self.ports[SERVICES[service]], "/"))

    def wait_until(self, xid, condition):
        return wait_for_reply(xid, lambda: saga if condition(saga := self.call(f"/v1/sagas/{xid}")) else None)

    def stay(self, number):
        guest, fate = f"guest {number}", FATES[number % len(FATES)]
        text = (EXAMPLE / "stay.json").read_text().replace("alice", guest).replace('"12"', f'"{number}"')
        text = text.replace("18000", "50001") if fate == "declined" else text
        xid = self.call("/v1/sagas", "-H", f"Idempotency-Key: stay-{number}", "-d", text)["xid"]
        if fate == "cancelled":
            self.call(f"/v1/sagas/{xid}/cancel", "-d", '{"reason": "the guest is ill"}')
        elif fate != "declined":
            self.call(f"/v1/sagas/{xid}/signal", "-d", json.dumps({"approve": fate == "approved"}))
        return guest, fate, xid

    def test_the_commands_of_the_readme(self):
        saga = self.call("/v1/sagas", "-H", "Idempotency-Key: stay-1", "-d", f"@{EXAMPLE / 'stay.json'}")
        self.assertEqual((saga["state"], saga["outcome"]), ("VOTING", None))
        self.call(f"/v1/sagas/{saga['xid']}/signal", "-d", '{"approve": true}')
        self.wait_until(saga["xid"], lambda saga: saga["state"] == "ENDED")
        self.assertEqual(self.call("/v1/sagas?key=stay-1")["outcome"], "COMMITTED")
        self.assertEqual(self.books("mail"), [{"guest": "alice", "booking": 1}])

    def test_the_books_add_up_after_kills(self):
        pending = []
        with ThreadPoolExecutor(len(FATES)) as pool:
            for victim in ["leader", "rooms", "payments", "leader", "mail"]:
                if victim == "leader":
                    victim = wait_for_reply("a leader", lambda: self.call("/v1/cluster")["leader"])
                pending += [pool.submit(self.stay, len(pending) + number) for number in range(2 * len(FATES))]
                time.sleep(0.3)
                self.kill(victim)
                # Longer than the wait of a request, so that sagas are cancelled while their step has no answer.
                time.sleep(2)
                self.start(victim)
                stays = [stay.result() for stay in pending]
        for guest, fate, xid in stays:
            saga = self.wait_until(xid, lambda saga: saga["state"] == "ENDED")
            self.assertEqual(saga["outcome"], "COMMITTED" if fate == "approved" else "ABORTED", f"{guest}: {saga}")
        guests = sorted(guest for guest, fate, _ in stays if fate == "approved")
        bookings = sorted((row["guest"], row["id"]) for row in self.books("rooms"))
        self.assertEqual([guest for guest, _ in bookings], guests)
        self.assertEqual(sorted((row["guest"], row["booking"]) for row in self.books("mail")), bookings)
        paid, entries = Counter(), self.books("payments")
        for entry in entries:
            paid[entry["guest"]] += entry["cents"]
        self.assertEqual({guest: cents for guest, cents in paid.items() if cents}, dict.fromkeys(guests, 18000))
        self.assertTrue(any(entry["cents"] < 0 for entry in entries), "nothing was refunded")


if __name__ == "__main__":
    unittest.main()
