"""The Python driver with a typical mistake in the SDK, which the check has to find. Its first argument names it."""

import sys

from verdict import _databases, _drivers, _postgres, _session


def commit_a_reader_with_its_vote():
    prepare = _postgres.PostgresBranch._prepare

    def prepare_or_commit(branch):
        if not (is_prepared := (yield from prepare(branch))):
            yield from branch._end_unprepared("COMMIT")
        return is_prepared

    _postgres.PostgresBranch._prepare = prepare_or_commit


def begin_without_settings():
    _drivers.Psycopg._begin_statement = lambda _: "BEGIN"


def let_a_stray_commit_pass():
    _session.intercept_end = lambda *_: False


def trust_each_connection():
    _databases.DatabaseBranch.check_database = lambda _: iter(())


if __name__ == "__main__":
    globals()[sys.argv.pop(1)]()
    from with_python import main

    main()
