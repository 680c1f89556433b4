package verdict

import "context"

const useIndependent = "for a transaction that commits by itself, pass Independent"

// Independent makes a transaction commit by itself, although its context has another one.
func Independent() TxOption {
	return func(o *txOptions) { o.isIndependent = true }
}

// scopeToJoin returns nil if Run has to begin a transaction. A goroutine that has outlived its Run begins one, but one that has
// outlived its request is refused.
func scopeToJoin(ctx context.Context, options txOptions) *scope {
	s := positionOf(ctx).scope
	if s == nil || options.isIndependent {
		return nil
	}
	if s.request == nil && s.hasEnded() {
		return nil
	}
	return s
}

// runWithin calls work in a transaction that somebody else commits.
func (c *Client) runWithin(ctx context.Context, s *scope, work func(context.Context, *Tx) error, options txOptions) error {
	if options.hasKey {
		return s.fail(invalid("a Run that joins a transaction cannot have a key: %s", useIndependent))
	}
	t, err := s.transactionFor(ctx, c)
	if err != nil {
		return s.fail(err)
	}
	if err := s.beginWork(); err != nil {
		return err
	}
	fault := errNoReturn
	defer func() { s.endWork(fault) }()
	defer s.occupyGoroutine()()
	inner := &Tx{transaction: t, isInner: true}
	if fault = work(inner.Context(ctx), inner); fault != nil {
		return fault
	}
	return s.checkOpen()
}

// refuseWithinRequest keeps a service from committing a part of its caller's work by mistake.
func refuseWithinRequest(ctx context.Context) error {
	s := positionOf(ctx).scope
	if s == nil {
		s = scopeOfGoroutine()
	}
	if s == nil || s.request == nil {
		return nil
	}
	const advice = "join that with Run and the request's context"
	return s.fail(invalid("this request belongs to its caller's transaction: %s, or, %s", advice, useIndependent))
}

// checkOwner refuses Commit and Rollback in an inner Run.
func (t *Tx) checkOwner() error {
	if err := t.check(); err != nil || !t.isInner {
		return err
	}
	return t.scope.fail(invalid("a Run that has joined a transaction cannot end it: return an error, or, %s", useIndependent))
}
