"""The connections of branch tables: servers that accept only TLS, and connections that die silently.

Usage: python test_connections.py
"""

import contextlib
import ctypes
import os
import shutil
import socket
import struct
import subprocess
import tempfile
import unittest
from pathlib import Path
from urllib.parse import quote

import psycopg
import pymysql
import verdict
from rig.databases import MariaDb, Postgres
from rig.tiers import new_random, only_in_full
from rig.waits import wait_for
from test_branch_table import branch
from verdict._db._locations import mysql_options

SO_ATTACH_FILTER = 26


def make_certificate(folder, name, *more):
    command = "openssl req -x509 -newkey rsa:2048 -nodes -days 2".split()
    files = ["-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.pem"]
    subprocess.run([*command, *files, *more], cwd=folder, check=True, capture_output=True)


def socket_of(db):
    return socket.socket(fileno=os.dup(getattr(db, "_sock", db).fileno()))


def prepare(url, reserve=lambda *_: None):
    with contextlib.closing(verdict.BranchTable(url, reserve, print, print)) as table:
        return table.prepare(branch())


class OnlyTls(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = cls.folder = tempfile.mkdtemp(prefix="verdict-python-")
        cls.addClassCleanup(shutil.rmtree, folder)
        signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
        make_certificate(folder, "ca")
        make_certificate(folder, "other")
        make_certificate(folder, "server", *signed, "-addext", "subjectAltName=IP:127.0.0.1")
        make_certificate(folder, "postgres", *signed)
        files = {"ca": "ca.pem", "cert": "server.pem", "key": "server.key"}

        # The server may run as another user.
        for path in (folder, f"{folder}/server.key"):
            os.chmod(path, 0o755)
        mysql = MariaDb(*[f"ssl-{name}={folder}/{file}" for name, file in files.items()])
        cls.addClassCleanup(mysql.stop)
        mysql.sql("CREATE USER app IDENTIFIED BY 'secret' REQUIRE X509")
        mysql.sql("GRANT ALL ON shop.* TO app")
        mysql.sql("SET GLOBAL require_secure_transport = ON")
        cls.mysql = mysql.url

        postgres = Postgres()
        cls.addClassCleanup(postgres.stop)
        data = Path(postgres.value("SHOW data_directory"))
        for name, file in files.items():
            shutil.chown(shutil.copy(Path(folder, file), data), data.owner())
            (data / file).chmod(0o600)
            postgres.sql(f"ALTER SYSTEM SET ssl_{name}_file = '{file}'")
        postgres.sql("ALTER SYSTEM SET ssl = on")
        (data / "pg_hba.conf").write_text("hostssl all all 127.0.0.1/32 cert\n")
        postgres.sql("SELECT pg_reload_conf()")
        cls.postgres = f"{postgres.url}?sslmode=verify-full&sslrootcert={folder}/ca.pem"
        cls.postgres += f"&sslcert={folder}/postgres.pem&sslkey={folder}/postgres.key"

        def has_tls():
            with contextlib.suppress(psycopg.OperationalError), psycopg.connect(cls.postgres):
                return True

        wait_for("PostgreSQL has TLS", has_tls)

    def test_mysql(self):
        url, folder = self.mysql, self.folder
        renamed, app = url.replace("127.0.0.1", "localhost"), url.replace("root", "app:secret")
        for accepted in [
            url,
            f"{url}?ssl-mode=required&charset=utf8mb4",
            f"{renamed}?ssl-mode=VERIFY_CA&ssl-ca={folder}/ca.pem",
            f"{url}?ssl_mode=VERIFY_IDENTITY&ssl_ca={folder}/ca.pem",
            f"{app}?ssl-cert={folder}/postgres.pem&ssl-key={folder}/postgres.key",
        ]:
            self.assertIsNone(prepare(accepted))
        for refused, cause in [
            (f"{url}?ssl-mode=DISABLED", "insecure transport|denied"),
            (f"{url}?ssl-ca={folder}/other.pem", "verify failed"),
            (f"{url}?sslmode=REQUIRED&ssl-ca={folder}/other.pem", "verify failed"),
            (f"{url}?ssl-mode=VERIFY_IDENTITY", "verify failed"),
            (f"{renamed}?ssl-mode=VERIFY_IDENTITY&ssl-ca={folder}/ca.pem", "Hostname mismatch"),
            (app, "denied"),
        ]:
            self.assertRaisesRegex(pymysql.OperationalError, cause, prepare, refused)
        self.assertRaisesRegex(ValueError, "ssl-ca .*none.pem", prepare, f"{url}?ssl-ca={folder}/none.pem")

    def test_postgres(self):
        self.assertIsNone(prepare(self.postgres))
        for old, new, cause in [
            ("verify-full", "disable", "no encryption"),
            ("ca.pem", "other.pem", "verify failed"),
            ("127.0.0.1", "localhost", "does not match host name"),
            ("postgres.pem", "none.pem", "client certificate"),
            ("sslmode", "sslmood", "sslmood"),
        ]:
            self.assertRaisesRegex(psycopg.Error, cause, prepare, self.postgres.replace(old, new))

    def test_keepalive_is_on_unless_the_url_sets_it(self):
        def read_option(db, _):
            with socket_of(db) as stream:
                is_on = stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                return verdict.Done(is_on and stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE))

        urls = [self.mysql, self.postgres, f"{self.postgres}&keepalives_idle=77"]
        self.assertEqual([prepare(url, read_option).result for url in urls], [10, 10, 77])

    @only_in_full
    def test_a_call_on_a_silent_connection_ends(self):
        def lose_all_packets(db, _):
            drop = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
            with socket_of(db) as stream:
                stream.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop)))

        for url in (self.mysql, self.postgres):
            with self.assertRaisesRegex((pymysql.OperationalError, psycopg.OperationalError), "timed out|Lost"):
                prepare(url, lose_all_packets)


class Parameters(unittest.TestCase):
    def test_what_cannot_be_honoured_is_refused_by_name(self):
        wrong = [
            "ssl-crl=a",
            "ssl-mode=yes",
            "ssl-mode=VERIFY_CA",
            "ssl-ca=a&ssl-mode=PREFERRED",
            "ssl-key=a",
            "ssl-ca=",
        ]
        for query in [*wrong, "ssl-cert=a&ssl-mode=DISABLED", "charset=latin1", "ssl-mode=REQUIRED&ssl_mode=DISABLED"]:
            self.assertRaisesRegex(ValueError, query.split("=")[0], mysql_options, f"mysql://a@127.0.0.1/b?{query}")

    def test_any_path_survives(self):
        rng = new_random()
        for _ in range(500):
            path = "".join(rng.choices("a:/@?#%&= +é", k=rng.randint(1, 8)))
            self.assertEqual(mysql_options(f"mysql://a@127.0.0.1/b?ssl-ca={quote(path, safe='/+')}")["tls"].ca, path)


if __name__ == "__main__":
    unittest.main()
