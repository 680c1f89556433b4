package db

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"verdict/internal/xids"
	pb "verdict/v1"
)

const (
	// Aurora refuses pg_current_wal_lsn() unless wal_level is logical.
	selectIdentity = `SELECT (SELECT system_identifier FROM pg_control_system()), CASE WHEN to_regproc('aurora_version') IS NULL
		THEN ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8
		WHEN NOT pg_is_in_recovery() THEN (SELECT timeline_id::int8 FROM pg_control_checkpoint()) END, ` + startedAt
	// The position in the log, and the server's start. After a failover, they show whether the branch is kept.
	position = "CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL " +
		"AND to_regproc('aurora_version') IS NULL THEN concat(pg_current_wal_insert_lsn() - '0/0', '-', " +
		"(extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8) END"
	selectState = `SELECT current_setting('verdict.branch', true), pg_current_xact_id_if_assigned()::text,
		extract(epoch FROM pg_postmaster_start_time())::text, ` + position +
		", (" + isLoginRole + ")::text, (" + mayHaveTriggers + ")::text"
	findLock = `SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid()
		AND relation = 'pg_catalog.pg_settings'::regclass AND mode = 'RowShareLock'`
	// A write to a foreign table assigns no transaction number. This assigns one, so that PREPARE gets to refuse the branch.
	numberIfForeignWrite = `SELECT pg_current_xact_id()::text WHERE EXISTS (SELECT FROM pg_foreign_table)
		AND EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation
		WHERE pid = pg_backend_pid() AND mode NOT IN ('AccessShareLock', 'RowShareLock'))`
	// A service cannot keep a branch open until the outcome. Prepared, the branch keeps its locks, and NOTIFY is refused.
	numberAlways = "SELECT pg_current_xact_id()::text"
)

// ErrEnded is about a COMMIT or ROLLBACK that the guard did not see.
var ErrEnded = errors.New("the application ended the transaction itself: its work may be committed")

func (n Name) gid() string {
	return fmt.Sprintf("'verdict:%x:%s:%d'", n.Cluster, xids.Format(n.XID), n.Number)
}

type postgresBranch struct {
	Session
	pool     *Pool
	gid      string
	name     Name
	location Location
	// PostgreSQL's number of the transaction, if it has written, and the server's system, timeline and position.
	number, identity string
	hasRolledBack    bool
	mayHaveTriggers  bool
}

func (b *postgresBranch) begin(ctx context.Context, modes string) (any, error) {
	// The setting and the lock are gone if the application ends the transaction behind the guard. The setting is cheaper
	// to read, but only the lock outlasts RESET ALL. Neither takes a snapshot.
	statements := []string{"BEGIN " + modes, "SET LOCAL verdict.branch = 'open'", "LOCK pg_catalog.pg_settings IN ROW SHARE MODE"}
	if !b.name.IsShown {
		return b.Begin(ctx, statements...)
	}
	own, err := b.pool.readOwnName(ctx, b.Session)
	if err != nil {
		return nil, err
	}
	name := b.name.forSession(strings.Map(toPrintableASCII, own))
	statements = append(statements, "SET LOCAL application_name = E'"+escapes.Replace(name)+"'")
	// As one text, they take one round trip with a wrapped driver too.
	return b.Begin(ctx, strings.Join(statements, "; "))
}

func (b *postgresBranch) check(ctx context.Context) error {
	state, err := b.Run(ctx, b.afterWork(selectState)...)
	if err != nil {
		return err
	}
	if state.Text(0, 0) != "open" {
		if locks, err := b.Run(ctx, findLock); err != nil {
			return err
		} else if locks == nil {
			return ErrEnded
		}
	}
	if state.Text(0, 4) != "true" {
		b.pool.changesRoles.Store(true)
		if _, err := b.Run(ctx, leaveRole); err != nil {
			return err
		}
	}
	b.mayHaveTriggers = state.Text(0, 5) == "true"
	if b.number = state.Text(0, 1); b.number == "" {
		assign := numberIfForeignWrite
		if b.name.IsOfService {
			assign = numberAlways
		}
		rows, err := b.Run(ctx, assign)
		if b.number = rows.Text(0, 0); b.number == "" || err != nil {
			return err
		}
	}
	server, err := b.pool.servers.get(state.Text(0, 2), func() (knownServer, error) {
		rows, err := b.Run(ctx, selectIdentity)
		return knownServer{startedAt: rows.Text(0, 2), identity: rows.Text(0, 0) + "/" + rows.Text(0, 1)}, err
	})
	if err != nil {
		return err
	}
	at := state.Text(0, 3)
	if b.identity = server.identity; at != "" {
		b.identity += "+" + at
	}
	// After a write to a foreign table alone, no position was read.
	if state.Text(0, 1) != "" {
		_, server.startedMs, _ = strings.Cut(at, "-")
		server.location = b.location
		b.pool.lastServer.Store(&server)
	}
	return nil
}

func (b *postgresBranch) prepare(ctx context.Context) (pb.Vote, string, error) {
	if b.number == "" {
		return pb.Vote_READ_ONLY, "", nil
	}
	_, err := b.Run(ctx, "PREPARE TRANSACTION "+b.gid)
	return pb.Vote_PREPARED, b.number + "@" + b.identity, b.judgePrepare(err)
}

func (b *postgresBranch) judgePrepare(err error) error {
	// A further statement could wait for a pooler's connection, and keep the other branches prepared meanwhile.
	b.hasRolledBack = hasState(err, "0A000", "23", "40", "53200", "55000", "P0")
	if hasState(err, "55000") {
		return fmt.Errorf("%w: check max_prepared_transactions", err)
	}
	return err
}

func (b *postgresBranch) isReusable() bool { return true }

func (b *postgresBranch) endUnprepared(ctx context.Context, verb string) error {
	if b.hasRolledBack {
		return nil
	}
	_, err := b.Run(ctx, verb)
	return err
}

func (b *postgresBranch) endPrepared(ctx context.Context, verb string) (Ending, error) {
	statement := verb + " PREPARED " + b.gid
	_, err := b.Run(ctx, statement)
	var role Rows
	// A role that was set without LOCAL is back after PREPARE, and may not end the branch.
	if hasState(err, "42501") {
		role, err = b.Run(ctx, "SELECT session_user, current_setting('role')", "SET SESSION AUTHORIZATION DEFAULT", "SET ROLE NONE")
		if err == nil {
			_, err = b.Run(ctx, statement)
		}
	}
	switch {
	case hasState(err, "42704", "55000"):
		if rows, _ := b.Run(ctx, "SELECT pg_xact_status('"+b.number+"')"); rows.Text(0, 0) == "committed" {
			return FoundCommitted, err
		}
		return Missing, err
	case err != nil:
		return Unreached, err
	case role != nil:
		_, err = b.Run(ctx, fmt.Sprintf("SELECT set_config('session_authorization', %s, false), set_config('role', %s, false)",
			b.pool.TextLiteral(role.Text(0, 0)), b.pool.TextLiteral(role.Text(0, 1))))
	}
	return AsDecided, err
}
