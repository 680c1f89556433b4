"""The Python driver with a typical mistake in the SDK, which the check has to find. Its first argument names it."""

import sys

from verdict._adapters import _psycopg, _session
from verdict._transaction import _databases, _postgres


def commit_a_reader_with_its_vote():
    prepare = _postgres.PostgresBranch._prepare

    def prepare_or_commit(branch):
        if not (is_prepared := (yield from prepare(branch))):
            yield from branch._end_unprepared("COMMIT")
        return is_prepared

    _postgres.PostgresBranch._prepare = prepare_or_commit


def begin_without_settings():
    _psycopg.Psycopg._begin_statement = lambda _: "BEGIN"


def let_a_stray_commit_pass():
    _session.DatabaseSession.join = lambda *_: None


def trust_each_connection():
    _databases.DatabaseBranch.check_database = lambda _: iter(())


if __name__ == "__main__":
    globals()[sys.argv.pop(1)]()
    from with_python import main

    main()
