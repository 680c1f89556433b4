"""Running databases, each with a table `account (id, balance)`."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from . import BINARY, queries
from .servers import Server

# Oracle's server then takes the place of MariaDB, as in the Rust tests.
IS_MYSQL = "VERDICT_TEST_NEWEST_SERVERS" in os.environ
ACCOUNT = "CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0))"
TWO_ACCOUNTS = "INSERT INTO account VALUES (1, 100), (2, 100)"


class Database:
    """Any database at a URL."""

    def __init__(self, url):
        self.url = url

    @property
    def login(self):
        return queries.login_of(self.url)

    def connect(self):
        return queries.connect(self.url)

    def sql(self, *statements):
        return queries.sql(self.url, *statements)

    def value(self, statement):
        return self.sql(statement)[0][0]

    def prepared(self):
        return queries.prepared(self.url)

    def count_prepared(self):
        return len(self.prepared())


class Accounts(Database):
    """It has a server and a folder of its own, until `stop`."""

    def __init__(self):
        self.folder, self._server = Path(tempfile.mkdtemp(prefix="verdict-python-")), None

    def command(self, *arguments):
        """Runs `verdict outbox` or `verdict inbox`."""
        (self.folder / "database.dsn").write_text(self.url)
        place = f'path = "{self.url}"' if self.kind == "sqlite" else 'dsn_file = "database.dsn"'
        (self.folder / "relay.toml").write_text(f'[database]\nkind = "{self.kind}"\n{place}\n')
        return subprocess.check_output([BINARY, *arguments], cwd=self.folder, text=True)

    def reset(self):
        self.sql("UPDATE account SET balance = 100", "DELETE FROM verdict_outbox")

    def state(self):
        """The first balance, and the number of events."""
        return self.sql("SELECT balance, (SELECT count(*) FROM verdict_outbox) FROM account WHERE id = 1")[0]

    def stop(self):
        if self._server:
            self._server.stop()
        shutil.rmtree(self.folder, ignore_errors=True)


class Sqlite(Accounts):
    kind = "sqlite"

    def __init__(self):
        super().__init__()
        self.url = str(self.folder / "shop.db")
        self.sql(ACCOUNT, TWO_ACCOUNTS)


class Postgres(Accounts):
    """`bank` and `shop` are the URLs of two databases with 40 accounts each. `url` is the first."""

    kind, resource = "postgres", "bank"

    def __init__(self):
        super().__init__()
        log = f"--log={self.folder}/postgres.log"
        self._server = Server("postgres", "lock_timeout=10s", "--database=bank", "--database=shop", log)
        self.server, self.bank, self.shop = (queries.url_of(self._server, it) for it in ("postgres", "bank", "shop"))
        self.url = self.bank
        for url in (self.bank, self.shop):
            queries.sql(url, ACCOUNT, "INSERT INTO account SELECT id, 100 FROM generate_series(1, 40) id")

    def balances(self, account=1):
        read = f"SELECT balance FROM account WHERE id = {account}"
        return [queries.sql(url, read)[0][0] for url in (self.bank, self.shop)]

    def prepared(self):
        return queries.prepared(self.server)

    def use_default_lock_timeout(self):
        self.sql("ALTER DATABASE bank SET lock_timeout = 0")


class MariaDb(Accounts):
    kind, resource = "mariadb", "shop"

    def __init__(self, *settings, product="mysql" if IS_MYSQL else "mariadb"):
        super().__init__()
        self._server = Server(product, "innodb-lock-wait-timeout=10", *settings, "--database=shop")
        self.url = self._server.url
        self.sql(ACCOUNT, TWO_ACCOUNTS)

    def use_default_lock_timeout(self):
        self.sql("SET GLOBAL innodb_lock_wait_timeout = 50")
