package db

import (
	"context"
	"errors"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	startedAt = "to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US+00')"
	// The name of a setting that does not exist, and so a part of the error.
	wrongAssumption = "harmless: verdict checks this branch again"
)

var errWrongAssumption = errors.New(wrongAssumption)

// A knownServer is the PostgreSQL on which a branch has written. No value changes while it takes writes.
type knownServer struct {
	// Where the connection led when it was opened.
	location  Location
	startedAt string
	// The system and the timeline, as in the evidence.
	identity string
	// Empty if the server shows no position in its log.
	startedMs string
}

// selectEvidence returns statements whose only value is the payload of the branch. They fail unless the transaction is the
// branch's own, has written, has its login role, and runs on this server.
func (s *knownServer) selectEvidence() string {
	position := ""
	if s.startedMs != "" {
		position = ", '+', pg_current_wal_insert_lsn() - '0/0', '-" + s.startedMs + "'"
	}
	return "SAVEPOINT verdict_checks; SELECT CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL " +
		"AND pg_postmaster_start_time() = '" + s.startedAt + "' AND current_setting('verdict.branch', true) = 'open' " +
		"AND " + isLoginRole + " THEN concat(pg_current_xact_id(), '@" + s.identity + "'" + position + ") " +
		"ELSE current_setting('" + wrongAssumption + "') END"
}

// A writeWatcher is a session that sees the results of the application's statements.
type writeWatcher interface {
	// afterWrite returns nil unless the transaction has changed rows, and the driver takes several statements at once.
	afterWrite() *pgconn.PgConn
}

// checkAndPrepare takes one message, which assumes what check usually finds. After errWrongAssumption nothing has changed,
// and check has to follow.
func (b *postgresBranch) checkAndPrepare(ctx context.Context) (evidence string, err error) {
	server, conn := b.pool.lastServer.Load(), b.Session.(writeWatcher).afterWrite()
	if server == nil || server.location != b.location || conn == nil || conn.TxStatus() != 'T' || ctx.Err() != nil {
		return "", errWrongAssumption
	}
	rows, err := runBatch(ctx, conn, b.afterWork(server.selectEvidence(), "PREPARE TRANSACTION "+b.gid))
	if hasState(err, "42704") && strings.Contains(err.Error(), wrongAssumption) {
		if _, err = b.Run(ctx, "ROLLBACK TO SAVEPOINT verdict_checks"); err == nil {
			err = errWrongAssumption
		}
		return "", err
	}
	evidence = rows.Text(0, 0)
	b.number, _, _ = strings.Cut(evidence, "@")
	if evidence != "" {
		err = b.judgePrepare(err)
	}
	return evidence, err
}
