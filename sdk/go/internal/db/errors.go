package db

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"

	pb "verdict/v1"
)

// Errors of MariaDB and MySQL.
const (
	changedAfterSnapshot = 1020
	serverShutdown       = 1053
	DuplicateColumn      = 1060
	DuplicateEntry       = 1062
	NoSuchTable          = 1146
	lockWaitTimeout      = 1205
	deadlock             = 1213
	NoSavepoint          = 1305
	queryKilled          = 1317
	xaUnknown            = 1397
	xaWrongState         = 1399
	xaOutside            = 1400
	xaRolledBack         = 1402
	inTransaction        = 1568
	xaTimeout            = 1613
	xaDeadlock           = 1614
	readOnlyTransaction  = 1792
	connectionKilled     = 1927
	statementTimeout     = 1969
	executionTimeout     = 3024
	lockNotAvailable     = 3572
	checkViolated        = 3819
	idleTimeout          = 4031
)

// A lostError is the error of a statement whose connection has ended.
type lostError struct{ error }

func (e lostError) Unwrap() error { return e.error }

// isFatal reports an error with which the server ends the session.
func isFatal(err error) bool {
	return hasState(err, "57P", "08", "25P03") || HasNumber(err, serverShutdown, connectionKilled, idleTimeout)
}

func markLost(err error) error {
	if err != nil && (isFatal(err) || sqlState(err) == "") {
		return lostError{err}
	}
	return err
}

func asMySQL(err error) (found *mysql.MySQLError) {
	errors.As(err, &found)
	return found
}

// HasNumber reports whether MariaDB or MySQL has returned one of these errors.
func HasNumber(err error, numbers ...uint16) bool {
	found := asMySQL(err)
	return found != nil && slices.Contains(numbers, found.Number)
}

func sqlState(err error) string {
	var postgres interface{ SQLState() string }
	if errors.As(err, &postgres) {
		return postgres.SQLState()
	} else if found := asMySQL(err); found != nil {
		return string(found.SQLState[:])
	}
	return ""
}

func hasState(err error, prefixes ...string) bool {
	state := sqlState(err)
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(state, prefix) })
}

// Find returns the first error in the tree of err that matches, or nil. Of several joined errors of a driver, errors.As sees only one.
func Find(err error, matches func(error) bool) error {
	if err == nil || matches(err) {
		return err
	}
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		for _, part := range joined.Unwrap() {
			if found := Find(part, matches); found != nil {
				return found
			}
		}
	}
	return Find(errors.Unwrap(err), matches)
}

// IsConflict reports whether the database has aborted the transaction because of another one.
func IsConflict(err error) bool {
	return hasState(err, "40001", "40P01") || HasNumber(err, changedAfterSnapshot)
}

// IsContention reports a conflict, or a lock or connection that a statement did not get.
func IsContention(err error) bool {
	return IsConflict(err) || hasState(err, "55P03") || HasNumber(err, lockWaitTimeout, lockNotAvailable) ||
		errors.Is(err, errPoolIsFull)
}

// IsInterruption reports a cancelled statement or a lost connection, unless the application's context is the cause.
func IsInterruption(err error) bool {
	is := func(targets ...error) bool {
		return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
	}
	if is(context.Canceled, context.DeadlineExceeded) {
		return false
	}
	var network *net.OpError
	return isFatal(err) || hasState(err, "57014") || HasNumber(err, queryKilled) ||
		is(driver.ErrBadConn, mysql.ErrInvalidConn, pgconn.ErrConnClosed, io.ErrUnexpectedEOF) ||
		errors.As(err, &network) && network.Op != "dial"
}

// IsTemporary reports a conflict or a timeout.
func IsTemporary(err error) bool {
	return IsConflict(err) || hasState(err, "55P03", "57014") ||
		HasNumber(err, lockWaitTimeout, queryKilled, statementTimeout, executionTimeout)
}

// IsRejected reports whether the data or a constraint does not allow a statement.
func IsRejected(err error) bool {
	return hasState(err, "22", "23", "45", "P0001") || HasNumber(err, checkViolated) ||
		err != nil && slices.ContainsFunc(gormViolations, func(text string) bool { return strings.Contains(err.Error(), text) })
}

// With TranslateError, GORM replaces MySQL's errors with these. Comparing the values would make each user depend on GORM.
var gormViolations = []string{"duplicated key not allowed", "violates foreign key constraint", "violates check constraint"}

// explainImplicitCommit extends the driver's own error, because applications and GORM assert its type.
func explainImplicitCommit(err error) error {
	if found := asMySQL(err); found != nil && found.Number == xaWrongState && strings.Contains(found.Message, "ACTIVE") {
		found.Message += " (DDL, TRUNCATE and LOCK TABLES commit implicitly, which a branch cannot do, not even in a procedure:" +
			" run them outside of the transaction, or use DELETE in the place of TRUNCATE)"
	}
	return err
}

// Reason describes an error for the cluster.
func Reason(err error) *pb.Reason {
	code := sqlState(err)
	if found := asMySQL(err); found != nil {
		code = fmt.Sprintf("%d (%s)", found.Number, code)
	}
	isRetryable := IsTemporary(err) || errors.As(err, new(lostError)) || hasState(err, "40", "53", "57") ||
		errors.Is(err, errUncountedCall) || HasNumber(err, xaRolledBack, xaTimeout, xaDeadlock) ||
		HasNumber(err, xaWrongState) && strings.Contains(err.Error(), "ROLLBACK ONLY")
	return &pb.Reason{Code: "REFUSED", Text: Diagnostic(err.Error()), SourceCode: Diagnostic(code), Retryable: isRetryable}
}

// Diagnostic returns a text that fits into each message and column.
func Diagnostic(text string) string {
	const limit, unknown = 1024, string(utf8.RuneError)
	if len(text) > limit {
		text = text[:limit] + "…"
	}
	return strings.ReplaceAll(strings.ToValidUTF8(text, unknown), "\x00", unknown)
}
