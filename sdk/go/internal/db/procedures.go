package db

import (
	"context"
	"errors"

	"verdict/internal/sqltext"
)

// The counter includes refused statements. It is slow to read, so only a transaction that calls a procedure does.
const showRollbacks = "SHOW SESSION STATUS LIKE 'Com_rollback'"

// The text is NULL for a user who may only call the procedure. A listed procedure can call one that is not listed, and with
// sql_mode ORACLE it needs no CALL for that.
const findProcedure = `SELECT 1 FROM information_schema.routines
	WHERE routine_type <> 'FUNCTION' AND routine_schema NOT IN ('sys', 'mysql')
	AND (routine_definition IS NULL OR UPPER(routine_definition) REGEXP 'ROLLBACK|CALL|EXECUTE' OR sql_mode LIKE '%ORACLE%') LIMIT 1`

var errUncountedCall = errors.New("a procedure may have run ROLLBACK, which cannot be checked for a call with ROW_COUNT() or FOUND_ROWS(): " +
	"read that function in a statement of its own")

var errProcedureRollback = errors.New("a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead")

// watched is like guarded, and counts the session's rollbacks before its first call of a procedure.
func watched[T any](ctx context.Context, s *sqlSession, query string, send func() (T, error)) (T, error) {
	return guarded(&s.guard, query, func() (none T, err error) {
		if !s.guard.isPostgres && s.rollbacksBefore == nil {
			if call, found := sqltext.FindCall(query); found && call.ReadsCount {
				s.hasUncountedCall = true
				s.hasUncountedRollback = s.hasUncountedRollback || call.MayRollBack
			} else if found {
				if s.rollbacksBefore, err = s.appendRows(ctx, nil, showRollbacks); err != nil {
					return none, err
				}
			}
		}
		return send()
	})
}

// CheckProcedures follows Seal, and fails if a procedure has run ROLLBACK. MariaDB and MySQL refuse that within XA, but the
// procedure's handler can swallow the error, and the work would then commit.
func CheckProcedures(ctx context.Context, session Session) error {
	s, ok := session.(*sqlSession)
	if !ok || s.rollbacksBefore == nil && !s.hasUncountedCall {
		return nil
	}
	now, err := s.Run(ctx, showRollbacks)
	switch {
	case err != nil:
		return err
	case s.rollbacksBefore != nil && now.Int(0, 1) > s.rollbacksBefore.Int(0, 1):
		return errProcedureRollback
	case !s.hasUncountedCall || now.Int(0, 1) == 0:
		return nil
	case s.hasUncountedRollback:
		return errUncountedCall
	}
	found, err := s.Run(ctx, findProcedure)
	if err == nil && len(found) > 0 {
		return errUncountedCall
	}
	return err
}
