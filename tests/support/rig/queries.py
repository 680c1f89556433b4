"""SQL for PostgreSQL, MariaDB, MySQL and SQLite. A driver is imported only when it is needed."""

import contextlib
import sqlite3
from urllib.parse import unquote, urlsplit


def connect(url, autocommit=True):
    """The URL of SQLite is an absolute path."""
    if url.startswith("/"):
        return sqlite3.connect(url, isolation_level=None if autocommit else "", timeout=30)
    if url.startswith("postgres"):
        import psycopg

        return psycopg.connect(url, autocommit=autocommit)
    import pymysql

    # A TLS context takes longer to make than most statements of the tests. MySQL needs one for a password.
    password = unquote(urlsplit(url).password or "")
    return pymysql.connect(**login_of(url), password=password, autocommit=autocommit, ssl_disabled=not password)


def login_of(url):
    """The arguments for the drivers of MariaDB and MySQL."""
    parts = urlsplit(url)
    return {"host": parts.hostname, "port": parts.port, "user": parts.username, "database": parts.path[1:] or None}


def sql(url, *statements):
    """Runs them on a new connection. Returns the rows of the last one."""
    with contextlib.closing(connect(url)) as db:
        cursor = db.cursor()
        for statement in statements:
            cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []


def prepared(url):
    """A row for each prepared branch of the server."""
    if url.startswith("postgres"):
        return sql(url, "SELECT gid FROM pg_prepared_xacts")
    # Without these options, the servers would send the names as text, which they are not.
    return sql(url, "XA RECOVER /*M! FORMAT='SQL' */ /*!80000 CONVERT XID */")


def url_of(server, database):
    return f"{server.url.rpartition('/')[0]}/{database}"
