package db

import (
	"context"
	"errors"
	"sync/atomic"

	"verdict/internal/sqltext"
)

// The counter includes refused statements. It is slow to read, so transactions read it only where calls occur.
const showRollbacks = "SHOW SESSION STATUS LIKE 'Com_rollback'"

// The text is NULL for a user who may only call the procedure. A listed procedure can call one that is not listed, and with
// sql_mode ORACLE it needs no CALL for that.
const findProcedure = `SELECT 1 FROM information_schema.routines
	WHERE routine_type <> 'FUNCTION' AND routine_schema NOT IN ('sys', 'mysql')
	AND (routine_definition IS NULL OR UPPER(routine_definition) REGEXP 'ROLLBACK|CALL|EXECUTE' OR sql_mode LIKE '%ORACLE%') LIMIT 1`

var errUncountedCall = errors.New("cannot tell whether this first call has run ROLLBACK: run the transaction again")

var errProcedureRollback = errors.New("a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead")

// A callHistory tells the transactions of a pool whether to read the counter at their start. Right before a call, that would
// reset the ROW_COUNT() that the procedure reads.
type callHistory struct {
	hasSearched atomic.Bool
	// The database has a suspect procedure, or a transaction has had a call.
	expectsCalls atomic.Bool
}

// countAtStart follows XA START.
func (s *sqlSession) countAtStart(ctx context.Context) (err error) {
	if !s.history.hasSearched.Load() || s.history.expectsCalls.Load() {
		s.rollbacksBefore, err = s.Run(ctx, showRollbacks)
	}
	return err
}

// watched is like guarded, and notices calls.
func watched[T any](s *sqlSession, query string, send func() (T, error)) (T, error) {
	return guarded(&s.guard, query, func() (T, error) {
		if !s.guard.isPostgres {
			if found, mayRollBack := sqltext.FindCall(query); found {
				s.hasCall, s.hasSuspectText = true, s.hasSuspectText || mayRollBack
				s.history.expectsCalls.Store(true)
			}
		}
		return send()
	})
}

// CheckProcedures follows Seal, and fails if a procedure has run ROLLBACK. MariaDB and MySQL refuse that within XA, but the
// procedure's handler can swallow the error, and the work would then commit.
func CheckProcedures(ctx context.Context, session Session) error {
	s, ok := session.(*sqlSession)
	if !ok {
		return nil
	}
	// At the start, the search would take the transaction's snapshot in MySQL.
	if !s.history.hasSearched.Load() {
		found, err := s.Run(ctx, findProcedure)
		if err != nil {
			return err
		}
		s.history.expectsCalls.CompareAndSwap(false, len(found) > 0)
		s.history.hasSearched.Store(true)
	}
	if !s.hasCall {
		return nil
	}
	now, err := s.Run(ctx, showRollbacks)
	switch {
	case err != nil:
		return err
	case s.rollbacksBefore != nil && now.Int(0, 1) > s.rollbacksBefore.Int(0, 1):
		return errProcedureRollback
	case s.rollbacksBefore != nil || now.Int(0, 1) == 0:
		return nil
	case s.hasSuspectText:
		return errUncountedCall
	}
	found, err := s.Run(ctx, findProcedure)
	if err == nil && len(found) > 0 {
		return errUncountedCall
	}
	return err
}
