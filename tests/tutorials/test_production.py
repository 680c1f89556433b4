"""Follows docs/production.md in a network without a way out, and then uses the result.

Usage: test_production.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import unittest
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from rig import BINARY, ROOT
from rig.ports import is_listening
from rig.servers import Server
from rig.waits import wait_for
from test_tutorials import Terminal
from tutorial import read_steps

MACHINES = [f"10.0.0.{number}" for number in range(1, 6)]
HOSTS = "127.0.0.1 localhost pg.example.org maria.example.org\n"
USERS = ["root", "verdict", "prometheus"]
NETWORK = 'ip link set lo up && ip address add 10.0.0.1/24 dev lo && mount -n --bind "$0" /etc/hosts && exec "$@"'
TRANSFER = """
import sys, psycopg, pymysql, verdict
bank = psycopg.connect(host="pg.example.org", port=sys.argv[1], user="shop", password=sys.argv[2], dbname="bank")
shop = pymysql.connect(host="maria.example.org", port=int(sys.argv[3]), user="shop", password=sys.argv[4],
                       database="shop", ssl_ca="../db-ca.pem")
with verdict.Client() as client, client.atomic() as transfer:
    for name, connection in {"bank": bank, "shop": shop}.items():
        transfer.enlist_database(name, connection)
        connection.cursor().execute("INSERT INTO entry VALUES (30)")
"""


def run_in_own_network() -> int:
    """Runs this program again. PostgreSQL refuses to run as root, so only `ssh` makes the user root again."""
    with tempfile.NamedTemporaryFile("w") as hosts:
        print(HOSTS, file=hosts, flush=True)
        command = ["unshare", "--map-root-user", "--net", "--mount", "sh", "-c", NETWORK, hosts.name]
        command += ["unshare", "--map-user=65534", "--map-group=65534", sys.executable, *sys.orig_argv[1:]]
        return subprocess.run(command, env=os.environ | {"IN_OWN_NETWORK": "1"}).returncode


def create_machine(root: Path) -> None:
    for name in ("var/lib", "etc/cron.d", "etc/default", "etc/prometheus"):
        (root / name).mkdir(parents=True)
    (root / "etc/hosts").write_text(HOSTS)
    (root / "etc/nsswitch.conf").write_text("hosts: files\n")
    (root / "etc/passwd").write_text("".join(f"{user}:x:0:0::/:/bin/sh\n" for user in USERS))
    (root / "etc/group").write_text("".join(f"{user}:x:0:\n" for user in USERS))


class Production(unittest.TestCase):
    def setUp(self) -> None:
        self.scratch = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="verdict-production-")))
        self.folder = self.scratch / "reader"
        self.folder.mkdir()
        for machine in MACHINES:
            create_machine(self.scratch / machine)
        self.terminal = Terminal(self.folder, self.scratch)
        self.addCleanup(self.terminal.close)
        for name in ("ssh", "sudo", "systemctl"):
            (self.scratch / "bin" / name).symlink_to(ROOT / "tests/tutorials/machines.sh")
        self.shell(f"export MACHINES='{self.scratch}' UNITS='{ROOT}/deploy' XDG_CONFIG_HOME=$PWD no_proxy='*'")
        self.shell(f"set -o pipefail; PATH='{ROOT}/target/servers/prometheus/bin':$PATH; type prometheus")
        self.shell("verdict init --cluster shop --nodes 10.0.0.1 --out ../other")
        self.shell("verdict certs create client db --folder ../other --host pg.example.org,maria.example.org")
        other = self.scratch / "other"
        shutil.copy(other / "ca.pem", self.folder / "db-ca.pem")
        postgres = Server("postgres", "ssl=on", f"ssl_cert_file={other}/db.pem", f"ssl_key_file={other}/db.key")
        self.enterContext(postgres)
        mariadb = self.enterContext(Server("mariadb", f"ssl-cert={other}/db.pem", f"ssl-key={other}/db.key"))
        self.ports = [postgres.port, mariadb.port]

    def in_bank(self, sql: str) -> str:
        return self.shell(f'psql -h 127.0.0.1 -p {self.ports[0]} -U postgres bank -Atc "{sql}"')

    def in_shop(self, sql: str) -> str:
        return self.shell(f'mariadb -h 127.0.0.1 -P {self.ports[1]} -u root shop -Ne "{sql}"')

    def shell(self, commands: str) -> str:
        succeeded, output = self.terminal.run(commands)
        if not succeeded:
            logs = [f"--- {log}\n{log.read_text()[-1500:]}" for log in sorted(self.scratch.glob("10.*/*.log"))]
            self.fail("\n".join([commands, "--- output", output, *logs]))
        return str(output)

    def refusal(self, command: str) -> str:
        return self.shell(f"if {command}; then false; fi")

    def ask_prometheus(self, path: str) -> Any:
        curl = "curl -fs --retry 60 --retry-delay 1 --retry-all-errors"
        return json.loads(self.shell(f"{curl} '10.0.0.4:9090/api/v1/{path}'"))["data"]

    def wait_for_metric(self, expression: str) -> None:
        wait_for(expression, lambda: self.ask_prometheus(f"query?query={quote(expression)}")["result"], 60, 0.5)

    def test_the_page(self) -> None:
        page = (ROOT / "docs/production.md").read_text()
        page = re.sub("5432|3306", lambda port: str(self.ports[port[0] == "3306"]), page)
        outputs = [self.shell(step.text) for step in read_steps(page)]
        self.assertIn("no problems found", outputs[-1])
        self.check_transfer()
        self.check_scheduled_dumps()
        self.check_certificates()
        self.check_prometheus()
        self.check_missing_privileges()
        self.check_members()

    def check_transfer(self) -> None:
        for run in (self.in_bank, self.in_shop):
            run("CREATE TABLE entry (amount INT); GRANT INSERT ON entry TO shop")
        program = f"'{sys.executable}' -c '{TRANSFER}' {self.ports[0]} $bank_password {self.ports[1]} $shop_password"
        self.shell(f"env -i -C shop $(cat checkout.env) {program}")
        for run in (self.in_bank, self.in_shop):
            wait_for("the transfer is there", partial(run, "SELECT 1 FROM entry WHERE amount = 30"))
        console = "curl -fsS --cacert shop/ca.pem --oauth2-bearer $(cat anna.token) https://10.0.0.1:7480/cluster"
        self.assertIn("anna", self.shell(console))

    def check_scheduled_dumps(self) -> None:
        """Runs the recipe of database-backups.md, and then its job as cron does: with only the file's variables."""
        page = (ROOT / "docs/database-backups.md").read_text().replace("/srv/", "/var/lib/")
        recipe = page.split("## On a schedule")[1].split("```sh")[1].split("```")[0]
        (self.scratch / "10.0.0.4/recipe").write_text(recipe.replace("/usr/local/bin", str(self.scratch / "bin")))
        self.in_bank("GRANT pg_read_all_data TO shop")
        self.in_shop("GRANT SELECT, SHOW VIEW, TRIGGER, EXECUTE, EVENT ON shop.* TO shop")
        self.in_shop("GRANT SELECT ON mysql.proc TO shop")
        self.shell("cp shop/node-1/{*.dsn,db-ca.pem} ../10.0.0.4/etc/verdict && ssh 10.0.0.4 sh -e recipe")
        *variables, job = (self.scratch / "10.0.0.4/etc/cron.d/verdict").read_text().splitlines()
        command = shlex.join(["env", "-i", *variables, "sh", "-c", job.split(maxsplit=6)[6].replace(r"\%", "%")])
        self.shell(f"ssh 10.0.0.4 {shlex.quote(command)}")
        files = {file.name for file in self.scratch.glob("10.0.0.4/var/lib/dumps/*/*")}
        self.assertEqual(files, {"manifest.json", "bank.dump", "shop.sql"})

    def check_certificates(self) -> None:
        self.shell("cat shop/ca.pem ../other/ca.pem > both.pem")
        stranger = "--ca both.pem --cert ../other/admin.pem --key ../other/admin.key"
        self.shell(f"verdict context add stranger {stranger}")
        for flags in (f"--node 10.0.0.1:7401 {stranger}", "--context stranger"):
            refusal = self.refusal(f"env -i XDG_CONFIG_HOME=$PWD '{BINARY}' tx list --timeout 3s {flags}")
            self.assertIn("The authority that signed it must be in the nodes' ca.pem", refusal)
            self.assertNotIn("add --ca", refusal)

        create = "verdict certs create node 1 --folder shop"
        for host in ("2.Nodes.shop", "bank.participants.shop.", "*.example.org", "10.0.0.1:7480"):
            self.assertIn("must be a host name", self.refusal(f"{create} --host '{host}'"))
        # The second one is a renewal.
        self.shell(f"{create} --host 10.0.0.1,::1,one.example.org; {create}")
        names = self.shell("openssl x509 -in shop/node-1/node.pem -noout -ext subjectAltName")
        self.assertIn("1.nodes.shop, IP Address:10.0.0.1, IP Address:0:0:0:0:0:0:0:1, DNS:one.example.org, URI", names)

    def check_prometheus(self) -> None:
        self.wait_for_metric("sum(up) == 4")
        self.wait_for_metric("sum(verdict_transactions_total) > 0")
        self.wait_for_metric("verdict_backup_lag_seconds < 5")
        self.assertIn("VerdictBackupBehind", str(self.ask_prometheus("rules")))

    def check_missing_privileges(self) -> None:
        """`doctor` names the command for the privileges. With only CREATE, the agent makes its table."""
        self.in_shop("CREATE USER guest, creator; GRANT SELECT ON entry TO guest")
        self.in_shop("GRANT CREATE ON shop.* TO creator")
        self.shell("sed -i 's|//shop:[^@]*|//guest|' ../10.0.0.*/etc/verdict/shop.dsn")
        advice = "`verdict schema mariadb` prints Verdict's tables"
        wait_for("doctor advises the grant", lambda: advice in self.shell("verdict doctor || true"), 60, 0.5)
        self.in_shop("DROP TABLE verdict_branches")
        self.shell("sed -i 's|//guest|//creator|' ../10.0.0.*/etc/verdict/shop.dsn")
        wait_for("the agent creates its table", lambda: self.in_shop("SHOW TABLES LIKE 'verdict_branches'"), 60)
        self.in_shop("GRANT SELECT, DELETE ON verdict_branches TO creator")
        self.assertIn("without quotes", self.refusal("""verdict schema mariadb --grant "'shop'@'%'" """))

    def check_members(self) -> None:
        """A machine is replaced without an edit on the others. Founders that lose their data form no second cluster."""
        self.shell("""
            new=../10.0.0.5/etc/verdict
            cp -r shop/node-3 $new && rm $new/node.pem
            verdict certs create node 4 --folder shop --host 10.0.0.5 --out $new/node
            sed -i 's/^node = 3/node = 4/; /^[12] =/d; s/^3 =/4 =/; /^join/!s/10.0.0.3/10.0.0.5/' $new/node.toml
        """)
        bootstrap = "ssh 10.0.0.5 verdict bootstrap --config /etc/verdict/node.toml"
        self.assertIn("use `verdict cluster add`", self.refusal(bootstrap))
        self.shell("ssh 10.0.0.5 systemctl enable --now verdict; verdict cluster replace 3 4 10.0.0.5:7401")
        self.assertEqual(list(self.scratch.glob("10.*/var/lib/verdict/data/bootstrap")), [])
        wait_for("node 3 exits", lambda: not is_listening("10.0.0.3:7401"), 60)
        self.shell("""
            for n in 1 2 5; do ssh 10.0.0.$n systemctl stop verdict; done
            rm -r ../10.0.0.*/var/lib/verdict/data ../10.0.0.*/verdict.log
            for n in 1 2 3; do ssh 10.0.0.$n systemctl enable --now verdict; done
        """)
        waiting = "grep -ls 'forms no cluster' ../10.0.0.*/verdict.log || true"
        wait_for("all three wait", lambda: len(self.shell(waiting).split()) == 3, 60)


if __name__ == "__main__":
    if "IN_OWN_NETWORK" not in os.environ:
        sys.exit(run_in_own_network())
    unittest.main()
