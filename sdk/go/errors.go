package verdict

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"unicode"

	"verdict/internal/rpc"
)

var (
	// ErrClosed is returned after the Close of a client or server.
	ErrClosed = rpc.ErrClosed
	// ErrTxDone is returned for work in a transaction after its Commit or Rollback.
	ErrTxDone = errors.New("verdict: the transaction has ended: finish the work before the commit or the reply, or use Independent")

	errExpired = errors.New("it is older than the outcomes that the cluster keeps")
)

// An AbortedError means that a transaction has no effect, or that a saga is undone.
type AbortedError struct {
	XID XID
	// Code is one such as REFUSED, ROLLBACK or DEADLINE.
	Code string
	// SourceCode is the code of a [Refusal], or the database's: "40001" in PostgreSQL, "1213 (40001)" in MariaDB and MySQL.
	SourceCode string
	Reason     string
	// Retryable means that the same work may succeed in a new transaction.
	Retryable bool

	cause error
}

func (e *AbortedError) Error() string {
	return fmt.Sprintf("verdict: transaction %v was aborted (%s): %s", e.XID, printable(cmp.Or(e.SourceCode, e.Code)), printable(e.Reason))
}

// Unwrap returns the error of the driver or the context, if one has caused the abort.
func (e *AbortedError) Unwrap() error { return e.cause }

// An UnknownError means that the work may have committed, or may still. Repeat the call, or use [Client.Lookup].
// If the client has never reached a node, its text says that nothing has begun.
type UnknownError struct {
	XID XID
	Err error
}

func (e *UnknownError) Error() string {
	if rpc.NothingHasBegun(e.Err) {
		return "verdict: " + e.Err.Error()
	}
	return fmt.Sprintf("verdict: the outcome of transaction %v is unknown: %v", e.XID, e.Err)
}

func (e *UnknownError) Unwrap() error { return e.Err }

// A RefusedError means that the cluster does not accept a call. Repeating it helps only after OVERLOADED.
type RefusedError struct {
	// Code is one such as INVALID, FORBIDDEN or UNKNOWN_RESOURCE.
	Code   string
	Reason string
}

func (e *RefusedError) Error() string { return "verdict: " + e.Code + ": " + printable(e.Reason) }

// An ExistingError means that another transaction has the key. It has committed, or is still running and may abort.
type ExistingError struct {
	Status Status
}

func (e *ExistingError) Error() string {
	if e.Status.Committed {
		return fmt.Sprintf("verdict: transaction %v has the key, and has committed", e.Status.XID)
	}
	return fmt.Sprintf("verdict: transaction %v has the key, and is %s", e.Status.XID, e.Status.State)
}

// A HeuristicError means that somebody has ended a branch against the outcome, or that no evidence shows how.
// Check the data, and do not run the work again.
type HeuristicError struct {
	XID       XID
	Committed bool
	// Branches describes each of them, such as "bank: HEURISTIC_ROLLBACK".
	Branches []string
}

func (e *HeuristicError) Error() string {
	return fmt.Sprintf("verdict: transaction %v (committed: %t) has branches that ended otherwise: %s",
		e.XID, e.Committed, strings.Join(e.Branches, ", "))
}

func invalid(format string, args ...any) error {
	return &RefusedError{"INVALID", fmt.Sprintf(format, args...)}
}

func isRefused(err error, code string) bool {
	var refused *RefusedError
	return errors.As(err, &refused) && refused.Code == code
}

// publicError takes the zero xid for a call that is about no outcome.
func publicError(xid XID, err error) error {
	var refusal *rpc.Refusal
	switch {
	case err == nil:
		return nil
	case errors.As(err, &refusal):
		return &RefusedError{refusal.Code, refusal.Text}
	case errors.Is(err, rpc.ErrFrozen):
		return readStatus(frozenStatus(xid)).Aborted
	case xid == XID{} && errors.As(err, new(*rpc.UnreachedError)):
		return fmt.Errorf("verdict: %w", err)
	case xid == XID{}:
		return fmt.Errorf("verdict: cannot reach the cluster: %w", err)
	}
	return &UnknownError{xid, err}
}

// printable keeps the text of another service from breaking a line of a log.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsGraphic(r) {
			return r
		}
		return unicode.ReplacementChar
	}, text)
}
