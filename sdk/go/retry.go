package verdict

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"verdict/internal/db"
	"verdict/internal/rpc"
)

const defaultAttempts = 10

// WithAttempts sets how often [Client.Retrying] calls its function at most. The default is ten.
func WithAttempts(attempts int) TxOption {
	return func(o *txOptions) { o.attempts = &attempts }
}

// Retrying is like [Client.Run], but after a deadlock, a conflict in a database, a lost connection of a branch or another
// retryable abort, it calls work again in a new transaction. It never repeats a transaction that may have committed. Other effects
// of work must be safe to repeat.
//
// [WithTimeout] limits each attempt, and the deadline of ctx all together. Retrying returns the error of the last attempt, also
// if ctx ends during a pause. If it joins a transaction, it calls work once: the outermost Retrying repeats all.
func (c *Client) Retrying(ctx context.Context, work func(context.Context, *Tx) error, options ...TxOption) error {
	all, attempts := readOptions(options), defaultAttempts
	if all.attempts != nil {
		attempts = *all.attempts
	}
	if work == nil {
		return invalid("the function is nil")
	} else if attempts < 1 {
		return invalid("the number of attempts must be at least 1, not %d", attempts)
	}
	if s := scopeToJoin(ctx, all); s != nil {
		return c.runWithin(ctx, s, work, all)
	}
	for attempt := 1; ; attempt++ {
		tx, err := c.beginWith(ctx, all)
		mayRepeat := isRetryableAbort(err)
		if err == nil {
			mayRepeat, err = tx.mayRepeatAfter(tx.run(ctx, work))
		}
		longestPause := min(10*time.Millisecond<<min(attempt, 7), time.Second)
		if !mayRepeat || attempt == attempts || !rpc.Sleep(ctx, rand.N(longestPause)) || ctx.Err() != nil {
			return err
		}
	}
}

func isRetryableAbort(err error) bool {
	aborted, ok := err.(*AbortedError)
	return ok && aborted.Retryable
}

// mayHaveCommitted is for the error of work, which can come from a transaction within it.
func mayHaveCommitted(err error) bool {
	return errors.As(err, new(*UnknownError)) || errors.As(err, new(*HeuristicError)) || errors.Is(err, db.ErrEnded)
}

// explain follows the rollback after an error of work. It returns the error for the caller.
func (t *transaction) explain(cause error) error {
	t.end.Lock()
	defer t.end.Unlock()
	aborted, ok := t.result.(*AbortedError)
	if !ok || t.request != nil || mayHaveCommitted(cause) {
		return cause
	}
	wasInterrupted := t.wasAbortedBefore && db.Find(cause, db.IsInterruption) != nil
	if wasInterrupted || isFailedCall(t.scope.close()) {
		explained := *aborted
		explained.cause = cause
		t.result = &explained
		return t.result
	}
	return cause
}

// findTransient returns the error of a driver or a service within err that a new transaction may not meet, or nil.
func (t *transaction) findTransient(err error) error {
	if conflict := cmp.Or(db.Find(err, isConflictInService), db.Find(err, db.IsContention)); conflict != nil {
		return conflict
	}
	// A call to a service fails with the same errors as a lost branch, and the drivers close a connection when a context ends.
	hasLostBranch := slices.ContainsFunc(t.local, func(b *localBranch) bool { return b.isLost })
	if !hasLostBranch || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return nil
	}
	return db.Find(err, db.IsInterruption)
}

// mayRepeatAfter returns the error of an attempt. It adds the reason to one that looks retryable and is not.
func (t *transaction) mayRepeatAfter(err error) (bool, error) {
	t.end.Lock()
	defer t.end.Unlock()
	looksRetryable := isRetryableAbort(t.result) && errors.Is(err, t.result) || t.findTransient(err) != nil
	if !looksRetryable || mayHaveCommitted(err) {
		return false, err
	}
	ended := slices.IndexFunc(t.local, func(b *localBranch) bool { return errors.Is(b.Cause, db.ErrEnded) })
	switch {
	case ended >= 0:
		return false, fmt.Errorf("%w (not retried: %w)", err, t.local[ended].Cause)
	case isRetryableAbort(t.result):
		return true, err
	case t.result == nil:
		return false, fmt.Errorf("%w (not retried: the function has called Commit)", err)
	case errors.Is(err, t.result):
		return false, err
	}
	return false, fmt.Errorf("%w (not retried: %w)", err, t.result)
}
