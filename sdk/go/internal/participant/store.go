package participant

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"verdict/internal/db"
	"verdict/internal/xids"
	pb "verdict/v1"
)

const (
	beginReadCommitted = "BEGIN ISOLATION LEVEL READ COMMITTED"
	purgeBatch         = 256
	// With the binary log on, MariaDB does not make XA COMMIT ONE PHASE durable: after a crash, the transaction is prepared.
	xaIsUnsafe = "@@log_bin AND VERSION() LIKE '%MariaDB%'"
	// The value of keep_until_ms while a call runs. The call overwrites it or rolls back, so it becomes durable only if the
	// service commits by itself. The next lock then turns it into blockedMark, which is never committed.
	runningMark int64 = 9_000_000_000_000_000
	blockedMark       = runningMark + 1
)

var (
	errDamaged = errors.New("a row of the branch table is missing or damaged: restore it")
	errEnded   = errors.New("a function of the service has ended the local transaction: it must not")
	errBlocked = errors.New("the branch is blocked, because its handler ended the transaction: see docs/branch-tables.md#blocked-branches")
)

// A store has the statements of a branch table. Most values are literals, so that several statements fit into one message.
type store struct {
	*db.Pool
	// Statements name it, because a session's default may change.
	schema string
	// The last value of xaIsUnsafe.
	avoidsXA atomic.Bool
}

func (s *store) table(name string) string { return s.schema + ".verdict_" + name }

func (s *store) key(b branch) string {
	return fmt.Sprintf("xid = %s AND number = %d", s.Literal(b.xid[:]), b.number)
}

// A locked branch stays so until its local transaction ends. Nor can the stamp change before.
type locked struct {
	session     db.Session
	tx          any
	branch      branch
	record      record
	cluster     []byte
	incarnation uint64
	horizonMs   int64
	// PostgreSQL's number of the transaction, or its XA name.
	transaction string
	isXA        bool
	isXAUnsafe  bool
	isCommitted bool
	isBlocked   bool
}

// lock checks each time that XA is safe, because the server may have restarted with other settings.
func (s *store) lock(ctx context.Context, b branch) (*locked, error) {
	l, err := s.begin(ctx, b, !s.IsPostgres && !s.avoidsXA.Load())
	if err != nil {
		return nil, err
	}
	if s.avoidsXA.Store(l.isXAUnsafe); l.isXA && l.isXAUnsafe {
		s.unlock(ctx, l)
		return s.begin(ctx, b, false)
	}
	return l, nil
}

// begin reads the horizon last. A purge raises that first, so a missing row is recognized as deleted.
// On MySQL no gap is locked, and no snapshot is taken before the branch is locked.
func (s *store) begin(ctx context.Context, b branch, isXA bool) (*locked, error) {
	stamp := "SELECT " + s.Hex("cluster") + ", incarnation" + s.Either("", ", "+xaIsUnsafe) + " FROM " + s.table("stamp") + " WHERE id = 1"
	columns := "state, " + s.Hex("payload") + ", " + s.Hex("result") + ", reason, source_code, CASE WHEN retryable THEN 1 END, keep_until_ms"
	insert := fmt.Sprintf("INSERT INTO %s (xid, number, state, payload, keep_until_ms) VALUES (%s, %d, %d, '', %d)",
		s.table("branch"), s.Literal(b.xid[:]), b.number, unknown, runningMark)
	mark := fmt.Sprintf("keep_until_ms = CASE verdict_branch.keep_until_ms WHEN %[1]d THEN %[2]d ELSE %[1]d END", runningMark, blockedMark)
	// Within XA, the server refuses all that would commit the service's work without its record: DDL, a procedure's
	// COMMIT, and statements after an ignored deadlock. Nothing is prepared.
	l := &locked{branch: b, transaction: "'" + rand.Text() + "'", isXA: isXA}
	begin, statements := []string{"XA START " + l.transaction}, []string{
		stamp + " LOCK IN SHARE MODE",
		insert + " ON DUPLICATE KEY UPDATE " + mark,
		"SELECT " + columns + " FROM " + s.table("branch") + " WHERE " + s.key(b) + " FOR UPDATE",
		s.selectHorizon(),
	}
	if s.IsPostgres {
		begin, statements = []string{beginReadCommitted}, []string{
			"LOCK TABLE " + s.table("stamp") + " IN ROW SHARE MODE",
			stamp,
			insert + " ON CONFLICT (xid, number) DO UPDATE SET " + mark + " RETURNING " + columns + ", pg_current_xact_id()::text",
			s.selectHorizon(),
		}
	} else if !isXA {
		// If the service ends the transaction, the savepoint is gone, and its later statements do not commit by themselves.
		begin = []string{"SET @verdict_autocommit = @@autocommit, autocommit = 0", "START TRANSACTION"}
		statements = append(statements, "SAVEPOINT verdict_handler")
	}
	var rows db.Rows
	var err error
	l.session, err = s.Take(ctx, func(session db.Session) (err error) {
		if l.tx, err = session.Begin(ctx, begin...); err == nil {
			rows, err = session.Run(ctx, statements...)
		}
		if err == nil && (len(rows) != 3 || uint64(rows.Int(1, 0)) > uint64(undone)) {
			return errDamaged
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	l.cluster, l.incarnation, l.transaction, l.horizonMs = rows.Bytes(0, 0), uint64(rows.Int(0, 1)), cmp.Or(rows.Text(1, 7), l.transaction), rows.Int(2, 0)
	l.isXAUnsafe, l.isBlocked = rows.Int(0, 2) == 1, rows.Int(1, 6) == blockedMark
	l.record = record{state: state(rows.Int(1, 0)), payload: rows.Bytes(1, 1), result: rows.Bytes(1, 2)}
	if l.record.state == prepared {
		l.record.owner = rows.Text(1, 4)
	}
	if l.record.state == refused {
		l.record.reason = Refuse(db.Diagnostic(rows.Text(1, 4)), rows.Text(1, 3)).Reason
		l.record.reason.Retryable = rows.Int(1, 5) == 1
	}
	return l, nil
}

func (s *store) selectHorizon() string {
	return "SELECT horizon_ms FROM " + s.table("horizon") + " WHERE id = 1"
}

// commit saves the record with the service's work.
func (s *store) commit(ctx context.Context, l *locked, r record, keepUntilMs int64) error {
	if fault := l.session.Seal(); fault != nil {
		return fault
	}
	if l.isXA {
		if err := db.CheckProcedures(ctx, l.session); err != nil {
			return err
		}
	}
	update := s.update(l.branch, r, keepUntilMs)
	var err error
	switch {
	case s.IsPostgres:
		// In another transaction, the missing setting raises an error, which stops the statements behind it.
		check := fmt.Sprintf("SELECT current_setting('%v') WHERE pg_current_xact_id()::text <> '%s'", errEnded, l.transaction)
		err = l.session.RunBound(ctx, db.Bound{SQL: check}, update, db.Bound{SQL: "COMMIT"})
	case l.isXA:
		_, err = l.session.Run(ctx, update.SQL, "XA END "+l.transaction, "XA COMMIT "+l.transaction+" ONE PHASE")
	default:
		_, err = l.session.Run(ctx, "RELEASE SAVEPOINT verdict_handler", update.SQL, s.End("COMMIT"))
	}
	if db.HasNumber(err, db.NoSavepoint) || err != nil && strings.Contains(err.Error(), errEnded.Error()) {
		return errEnded
	}
	l.isCommitted = err == nil
	return err
}

// update binds the service's data in PostgreSQL, which logs the text of a statement that fails.
func (s *store) update(b branch, r record, keepUntilMs int64) (update db.Bound) {
	bytesValue := func(data []byte) string {
		if !s.IsPostgres {
			return s.Literal(data)
		}
		update.Values = append(update.Values, append([]byte{}, data...))
		return fmt.Sprintf("$%d::bytea", len(update.Values))
	}
	textValue := func(text string) string {
		return s.Either("convert_from(", "_utf8mb4 ") + bytesValue([]byte(text)) + s.Either(", 'UTF8')", "")
	}
	reason := "reason = NULL, source_code = NULL, retryable = NULL"
	if why := r.reason; why != nil {
		reason = fmt.Sprintf("reason = %s, source_code = %s, retryable = %t", textValue(why.Text), textValue(why.SourceCode), why.Retryable)
	} else if r.state == prepared {
		// A prepared branch has no refusal, so its owner needs no column of its own.
		reason = fmt.Sprintf("reason = NULL, source_code = %s, retryable = NULL", textValue(r.owner))
	}
	payload, result := bytesValue(r.payload), bytesValue(r.result)
	update.SQL = fmt.Sprintf("UPDATE %s SET state = %d, payload = %s, result = %s, %s, keep_until_ms = %d WHERE %s",
		s.table("branch"), r.state, payload, result, reason, keepUntilMs, s.key(b))
	return update
}

func (s *store) unlock(ctx context.Context, l *locked) {
	// After a fault, the service could not drop its temporary tables. Only PostgreSQL's rollback drops them.
	isClean := l.session.Seal() == nil || s.IsPostgres
	succeeds := func(statement string) bool {
		_, err := l.session.Run(ctx, statement)
		return err == nil
	}
	if !l.isCommitted && l.isXA {
		// It fails after a deadlock, as the service's statements did.
		hasEnded := succeeds("XA END " + l.transaction)
		isClean = succeeds("XA ROLLBACK "+l.transaction) && hasEnded && isClean
	} else if !l.isCommitted {
		isClean = succeeds(s.End("ROLLBACK")) && isClean
	}
	// After a failed rollback, this would commit.
	if isClean && !l.isXA && !s.IsPostgres {
		isClean = succeeds("SET autocommit = @verdict_autocommit")
	}
	l.session.Release(isClean)
}

// run makes one transaction of statements that can be repeated.
func (s *store) run(ctx context.Context, statements ...string) (rows db.Rows, err error) {
	begin := []string{beginReadCommitted}
	if !s.IsPostgres {
		begin = []string{"SET TRANSACTION ISOLATION LEVEL READ COMMITTED", "START TRANSACTION"}
	}
	err = s.With(ctx, func(session db.Session) error {
		rows, err = session.Run(ctx, slices.Concat(begin, statements, []string{s.End("COMMIT")})...)
		return err
	})
	return rows, err
}

// saveStamp waits for all transactions that have read the older one.
func (s *store) saveStamp(ctx context.Context, stamp *pb.Stamp) error {
	update := fmt.Sprintf(`UPDATE %[1]s SET cluster = %[2]s, incarnation = %[3]d
		WHERE id = 1 AND (cluster IS NULL OR cluster = %[2]s) AND incarnation <= %[3]d`, s.table("stamp"), s.Literal(stamp.Cluster), stamp.Incarnation)
	_, err := s.run(ctx, s.Either("LOCK TABLE "+s.table("stamp")+" IN EXCLUSIVE MODE", "DO 0"), update)
	return err
}

type listed struct {
	branch
	state state
}

func (s *store) list(ctx context.Context, condition string, limit int) ([]listed, error) {
	rows, err := s.run(ctx, fmt.Sprintf("SELECT %s, number, state FROM %s WHERE %s ORDER BY xid, number LIMIT %d",
		s.Hex("xid"), s.table("branch"), condition, limit))
	found := make([]listed, len(rows))
	for i := range rows {
		xid, _ := xids.FromBytes(rows.Bytes(i, 0))
		found[i] = listed{branch{xid, uint32(rows.Int(i, 1))}, state(rows.Int(i, 2))}
	}
	return found, err
}

func (s *store) listAfter(ctx context.Context, after branch, limit int) ([]listed, error) {
	// MariaDB would scan the index from its start for a comparison of rows.
	return s.list(ctx, fmt.Sprintf("xid >= %[1]s AND (xid > %[1]s OR number > %d)", s.Literal(after.xid[:]), after.number), limit)
}

func (s *store) inDoubt(ctx context.Context) (branches []branch, err error) {
	found, err := s.list(ctx, "state = 0", 50_000)
	for _, each := range found {
		branches = append(branches, each.branch)
	}
	return branches, err
}

// deleteBefore makes the horizon durable, and then deletes the records of finished branches behind it.
func (s *store) deleteBefore(ctx context.Context, horizonMs int64) error {
	_, err := s.run(ctx, fmt.Sprintf("UPDATE %s SET horizon_ms = %[2]d WHERE id = 1 AND horizon_ms < %[2]d", s.table("horizon"), horizonMs))
	finished := fmt.Sprintf("state <> 0 AND keep_until_ms < %d", horizonMs)
	for isFull := true; isFull && err == nil; {
		var old []listed
		if old, err = s.list(ctx, finished+" AND xid < "+s.Literal(xids.Prefix(horizonMs)), purgeBatch); len(old) == 0 {
			break
		}
		// By key, so that no gap is locked.
		keys := make([]string, len(old))
		for i, each := range old {
			keys[i] = s.key(each.branch)
		}
		_, err = s.run(ctx, "DELETE FROM "+s.table("branch")+" WHERE "+finished+" AND ("+strings.Join(keys, " OR ")+")")
		isFull = len(old) == purgeBatch
	}
	return err
}
