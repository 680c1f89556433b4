"""What lets a branch in PostgreSQL send its checks and its PREPARE in one message.

The message assumes what the checks usually find: the transaction is the branch's own, has written, has its login
role, and runs on the server of the last branch. Otherwise a statement fails before PREPARE. The branch then returns to
a savepoint, and takes two messages.
"""

from __future__ import annotations

from typing import NamedTuple

from .._db._deferred import IS_LOGIN_ROLE

STARTED_AT = "to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US+00')"
WRONG_ASSUMPTION = "harmless: verdict checks this branch again"
"""The name of a setting that does not exist, and so a part of the error."""
UNDO = "ROLLBACK TO SAVEPOINT verdict_checks"


class KnownServer(NamedTuple):
    database: str
    server: str
    started_at: str
    identity: str
    """The system and the timeline, as in the evidence."""
    started_ms: str
    """Empty if the server shows no position in its log."""
    login: str

    def can_be_assumed(self) -> bool:
        """Another name could mean something else in the encoding or the settings of a session."""
        names = self.database + self.login
        return names.isascii() and not {"'", "\\"} & set(names)

    def select_evidence(self, mark: str) -> str:
        """Statements whose only value is the payload of the branch. They fail unless the assumptions hold."""
        position = ""
        if self.started_ms:
            position = f", '+', pg_current_wal_insert_lsn() - '0/0', '-{self.started_ms}'"
        return (
            "SAVEPOINT verdict_checks; SELECT CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL "
            f"AND pg_postmaster_start_time() = '{self.started_at}' AND current_database() = '{self.database}' "
            f"AND current_setting('verdict.branch', true) = '{mark}' AND {IS_LOGIN_ROLE} "
            f"AND session_user = '{self.login}' "
            f"THEN concat(pg_current_xact_id(), '@{self.identity}'{position}) "
            f"ELSE current_setting('{WRONG_ASSUMPTION}') END"
        )
