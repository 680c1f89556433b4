"""The two databases of the transfers, with two accounts for each client."""

from pathlib import Path
from urllib.parse import urlsplit

import servers
from processes import Failure, Processes


class Accounts:
    def __init__(self, processes: Processes, verdict: Path, count: int) -> None:
        self._processes = processes
        self.bank = servers.start_database(processes, verdict, "postgres")
        self.shop = servers.start_database(
            processes, verdict, "mariadb", "--database=shop", "innodb-buffer-pool-size=128M"
        )
        rows = ", ".join(f"({number}, 0)" for number in range(2 * count))
        self._in_both(f"CREATE TABLE account (id int PRIMARY KEY, balance bigint); INSERT INTO account VALUES {rows}")

    def check(self, transfers: int) -> None:
        query = "SELECT sum(least(balance, 0)), sum(greatest(balance, 0)) FROM account"
        rows = [map(int, row.replace("|", " ").split()) for row in self._in_both(query)]
        sums = [sum(column) for column in zip(*rows, strict=True)]
        if sums != [-transfers, transfers]:
            raise Failure(f"the debits and credits are {sums} after {transfers} transfers")

    def check_net(self, moved: int) -> None:
        sums = [int(row) for row in self._in_both("SELECT sum(balance) FROM account")]
        if sums != [-moved, moved]:
            raise Failure(f"the databases have {sums} after transfers of {moved} in all")

    def in_bank(self, sql: str) -> str:
        return self._processes.run("psql", ["psql", "-XAt", "-c", sql, self.bank], 60)

    def in_shop(self, sql: str) -> str:
        url = urlsplit(self.shop)
        login = [f"--host={url.hostname}", f"--port={url.port}", f"--user={url.username}"]
        return self._processes.run("mariadb", ["mariadb", "--no-defaults", *login, "-Ne", sql, url.path[1:]], 60)

    def _in_both(self, sql: str) -> list[str]:
        return [self.in_bank(sql), self.in_shop(sql)]
