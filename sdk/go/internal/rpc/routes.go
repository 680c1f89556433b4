package rpc

import (
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"
)

// routes selects the node for each attempt. A node that leaves one unanswered is suspected until it answers. It gets no
// calls while there is another node, even if that names it as the leader: followers forward calls.
type routes struct {
	mu sync.Mutex
	// The configured nodes always stay known, so an outdated list of members does no harm.
	configured, known  []string
	members, preferred string
	// The one that has failed first comes first.
	suspects   []string
	answeredAt map[string]time.Time
	probedAt   time.Time
	lastAnswer time.Time
	mayCall    func(address string) bool
}

func newRoutes(addresses []string, mayCall func(string) bool) *routes {
	known := slices.Compact(slices.Sorted(slices.Values(addresses)))
	first := known[rand.N(len(known))]
	return &routes{configured: known, known: known, preferred: first, answeredAt: map[string]time.Time{}, mayCall: mayCall}
}

func (r *routes) setMembers(list string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if list == "" || list == r.members {
		return
	}
	r.members = list
	members := slices.DeleteFunc(strings.Split(list, ","), func(each string) bool { return !r.mayCall(each) })
	r.known = slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.configured, members))))
	r.suspects = slices.DeleteFunc(r.suspects, func(each string) bool { return !slices.Contains(r.known, each) })
}

func (r *routes) mayBeBalancer(address string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Contains(r.configured, address) && r.members != "" && !slices.Contains(strings.Split(r.members, ","), address)
}

// mayRedial reports whether a new connection may lead to another node.
func (r *routes) mayRedial(address string) bool {
	r.mu.Lock()
	// Before the first reply, three or more addresses count as those of the nodes.
	isUnknown := r.members == "" && len(r.configured) < 3
	r.mu.Unlock()
	return isUnknown || r.mayBeBalancer(address)
}

func (r *routes) suspected() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.suspects)
}

func (r *routes) all() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.known
}

// pick also returns the suspects that are due for a probe. While no node answers, probes would keep a slow cluster slow.
func (r *routes) pick() (address string, due []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if slices.Contains(r.suspects, r.preferred) {
		r.preferred = r.next()
	}
	if len(r.suspects) > 0 && r.lastAnswer.After(r.probedAt) && time.Since(r.probedAt) > time.Second {
		r.probedAt, due = time.Now(), slices.Clone(r.suspects)
	}
	return r.preferred, due
}

func (r *routes) next() string {
	start := slices.Index(r.known, r.preferred) + 1
	for _, each := range slices.Concat(r.known[start:], r.known[:start]) {
		if each != r.preferred && !slices.Contains(r.suspects, each) {
			return each
		}
	}
	if len(r.suspects) > 0 {
		return r.suspects[0]
	}
	return r.preferred
}

// prefer reports whether another node is preferred now.
func (r *routes) prefer(leader string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if leader == "" || leader == r.preferred || slices.Contains(r.suspects, leader) || !r.mayCall(leader) {
		return false
	}
	r.preferred = leader
	return true
}

func (r *routes) moveOn(failed string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.preferred == failed {
		r.preferred = r.next()
	}
}

func (r *routes) recordAnswer(address string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastAnswer = time.Now()
	r.answeredAt[address], r.suspects = r.lastAnswer, without(r.suspects, address)
}

func (r *routes) hasAnswered(address string, within time.Duration) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.answeredAt[address]) < within
}

func (r *routes) suspect(address string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.suspects = append(without(r.suspects, address), address)
}

func without(addresses []string, address string) []string {
	return slices.DeleteFunc(addresses, func(each string) bool { return each == address })
}
