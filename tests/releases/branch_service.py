"""Serves a branch table, and records the calls of its functions: branch_service.py HOST:PORT DATABASE"""

import sys
import threading
from collections.abc import Callable
from typing import Any

import verdict


def recorder(name: str) -> Callable[[Any, verdict.Branch], None]:
    def record(database: Any, _: verdict.Branch) -> None:
        database.cursor().execute(f"INSERT INTO calls VALUES ('{name}')")

    return record


table = verdict.BranchTable(sys.argv[2], recorder("reserve"), recorder("confirm"), recorder("cancel"))
participants = verdict.Participants(verdict.Client(), {"wallet": table})
participants.listen(sys.argv[1])
threading.Event().wait()
