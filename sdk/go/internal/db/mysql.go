package db

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"strings"

	pb "verdict/v1"
)

// "VRDT" as a number.
const xaFormat = "1448232020"

// Bit 62 of connection_id.
const writtenAtStart = "4611686018427387904"

//go:embed verdict_branches_mysql.sql
var evidenceSchema string

// xaKey returns the gtrid and the bqual as two literals.
func (n Name) xaKey() string {
	return n.gtrid() + "," + n.bqual()
}

func (n Name) gtrid() string { return fmt.Sprintf("X'%x%x'", n.Cluster, n.XID[:]) }

func (n Name) bqual() string { return fmt.Sprintf("X'%08x%x'", n.Number, n.Resource) }

// A mysqlBranch writes a row into verdict_branches, which shows its session, and later whether it was committed.
type mysqlBranch struct {
	Session
	pool       *Pool
	name       Name
	key        string
	location   Location
	isReadOnly bool
	// A named branch tries to write its row at the start.
	isNamed, hasRow bool
	// Whether it has begun with SET TRANSACTION.
	hasModes bool
	// Whether XA END has succeeded. It fails after a deadlock.
	hasEnded bool
	// Whether its rollback has left changes.
	hasKeptWrites bool
}

func (b *mysqlBranch) xa(verb string) string {
	return "XA " + verb + " " + b.key + "," + xaFormat
}

// table names the database, because the session's default may change.
func (b *mysqlBranch) table() string {
	return b.location.QuotedDatabase() + ".verdict_branches"
}

func (b *mysqlBranch) begin(ctx context.Context, modes string) (any, error) {
	if !b.isReadOnly {
		_, err := b.pool.tables.get(b.location.Server+b.table(), func() (bool, error) { return true, b.createTable(ctx) })
		// A read-only session prepares nothing.
		if err != nil && !HasNumber(err, readOnlyTransaction) {
			return nil, err
		}
	}
	b.hasModes = modes != ""
	if b.hasModes {
		if _, err := b.Run(ctx, "SET TRANSACTION "+modes); err != nil {
			return nil, err
		}
	}
	if !b.isNamed || b.isReadOnly {
		return b.Begin(ctx, b.xa("START"))
	}
	if err := b.startWithRow(ctx); err != nil {
		return nil, err
	}
	return b.Session.(*sqlSession).handOut(ctx, true)
}

// startWithRow also starts the branch if the server refuses the row. Then prepare tries again.
func (b *mysqlBranch) startWithRow(ctx context.Context) error {
	start, insert := b.xa("START"), b.insertRow("CONNECTION_ID() + "+writtenAtStart)
	if b.location.isMariaDB {
		insert = compound(start, insert)
	} else if _, err := b.Run(ctx, start); err != nil {
		return err
	}
	_, err := b.Run(ctx, insert)
	if b.hasRow = err == nil; b.hasRow || errors.As(err, new(lostError)) || hasState(err, "XA") {
		return err
	}
	if b.location.isMariaDB {
		// The error does not show which statement has failed. In a branch that has begun, this one is refused.
		if _, err := b.Run(ctx, start); !HasNumber(err, xaWrongState) {
			return err
		}
	}
	b.isReadOnly = HasNumber(err, readOnlyTransaction)
	return nil
}

func (b *mysqlBranch) insertRow(session string) string {
	return "INSERT INTO " + b.table() + " (gtrid, bqual, connection_id) VALUES (" + b.key + ", " + session + ")"
}

// compound is for MariaDB, which runs the statements up to the first error.
func compound(statements ...string) string {
	return "IF 1 THEN " + strings.Join(statements, "; ") + "; END IF"
}

// createTable looks first, because CREATE TABLE needs a privilege even if the table exists.
func (b *mysqlBranch) createTable(ctx context.Context) error {
	// Without autocommit, the query begins a transaction.
	_, err := b.Run(ctx, "SELECT 1 FROM "+b.table()+" LIMIT 0", b.pool.End("COMMIT"))
	if HasNumber(err, NoSuchTable) {
		return CreateTables(ctx, b, evidenceSchema)
	}
	return err
}

func (b *mysqlBranch) check(ctx context.Context) error { return CheckProcedures(ctx, b.Session) }

func (b *mysqlBranch) prepare(ctx context.Context) (pb.Vote, string, error) {
	if !b.isReadOnly {
		statements := []string{b.insertRow("CONNECTION_ID()"), b.xa("END"), b.xa("PREPARE")}
		if b.hasRow {
			statements = statements[1:]
		}
		if b.location.isMariaDB && b.name.IsOfService {
			statements = b.releasing(statements)
		}
		if b.location.isMariaDB {
			statements = []string{compound(statements...)}
		}
		// The server shows in no other way that a transaction is read-only.
		if _, err := b.Run(ctx, statements...); !HasNumber(err, readOnlyTransaction) {
			b.hasEnded = err == nil
			evidence := b.location.connectionID + "@" + b.location.Server
			return pb.Vote_PREPARED, evidence, err
		}
	}
	_, err := b.Run(ctx, b.xa("END"))
	b.hasEnded = err == nil
	return pb.Vote_READ_ONLY, "", err
}

func (b *mysqlBranch) endUnprepared(ctx context.Context, verb string) error {
	if verb == "COMMIT" {
		_, err := b.Run(ctx, b.xa(verb)+" ONE PHASE")
		return err
	}
	// The rollback of a deadlock's victim has its warning at the statement that failed.
	wasWarned := !b.hasEnded && b.hasRollbackWarning(ctx)
	if !b.hasEnded {
		_, err := b.Run(ctx, b.xa("END"))
		b.hasEnded = err == nil
	}
	_, err := b.Run(ctx, b.xa(verb))
	b.inspectRollback(ctx, wasWarned)
	return err
}

// After a deadlock or a fault, the application could not drop its temporary tables, and a rollback keeps them.
func (b *mysqlBranch) isReusable() bool { return b.hasEnded && b.Seal() == nil }

func (b *mysqlBranch) endPrepared(ctx context.Context, verb string) (Ending, error) {
	_, err := b.Run(ctx, b.xa(verb))
	switch {
	case HasNumber(err, xaUnknown, xaRolledBack, xaTimeout, xaDeadlock):
		find := "SELECT 1 FROM " + b.table() + " WHERE (gtrid, bqual) = (" + b.key + ")"
		if rows, _ := b.Run(ctx, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED", find); rows != nil {
			return FoundCommitted, err
		}
		return Missing, err
	case err != nil:
		return Unreached, err
	case verb == "ROLLBACK":
		b.inspectRollback(ctx, false)
	}
	return AsDecided, nil
}
