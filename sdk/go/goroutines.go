package verdict

import (
	"bytes"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
)

// Code that drops its context, such as db.Exec or http.Post, would commit by itself, and nothing would show that. The goroutine
// of a handler or of Run therefore has its scope on record. That serves only to refuse such work: goroutines that it starts have none.
var goroutines struct {
	scopes sync.Map
	count  atomic.Int64
}

// goroutineID reads the first line of a stack trace, "goroutine 7 [running]:". The runtime shows the number in no other way.
func goroutineID() string {
	var start [40]byte
	trace := start[:runtime.Stack(start[:], false)]
	id, _, _ := bytes.Cut(bytes.TrimPrefix(trace, []byte("goroutine ")), []byte(" "))
	return string(id)
}

func (s *scope) occupyGoroutine() (leave func()) {
	id := goroutineID()
	outer, hasOuter := goroutines.scopes.Swap(id, s)
	goroutines.count.Add(1)
	return func() {
		goroutines.count.Add(-1)
		if hasOuter {
			goroutines.scopes.Store(id, outer)
		} else {
			goroutines.scopes.Delete(id)
		}
	}
}

// scopeOfGoroutine returns nil if it has none that is open.
func scopeOfGoroutine() *scope {
	if goroutines.count.Load() == 0 {
		return nil
	}
	found, _ := goroutines.scopes.Load(goroutineID())
	if s, ok := found.(*scope); ok && !s.hasEnded() {
		return s
	}
	return nil
}

// refuseStray is for work whose context has no transaction. If its goroutine has one, that aborts.
func refuseStray(work string) error {
	s := scopeOfGoroutine()
	if s == nil {
		return nil
	}
	return s.fail(fmt.Errorf("%w: %s would commit by itself, so pass it the context of the request or of Run", ErrNoTransaction, work))
}
