package participant

import pb "verdict/v1"

// A state is what is recorded about a branch. The numbers are those of the column.
type state int64

const (
	prepared state = iota
	readOnly
	refused
	committed
	rolledBack
	// The branch has no record, or only that of its first transaction.
	unknown
	// A saga's step that has taken effect, and does not wait for the outcome.
	done
	undone
)

type record struct {
	state           state
	payload, result []byte
	reason          *pb.Reason
	// The resource that has prepared the branch. Rows of release 0.1.5 and earlier have none.
	owner string
}

type kind string

const (
	prepare  kind = "PREPARE"
	commit   kind = "COMMIT"
	rollback kind = "ROLLBACK"
	onePhase kind = "COMMIT_ONE_PHASE"
	fence    kind = "FENCE"
	// People have done or undone the step.
	byHand kind = "FENCE_BY_HAND"
)

type action string

const (
	reserve action = "RESERVE"
	confirm action = "CONFIRM"
	cancel  action = "CANCEL"
)

// A plan is carried out in one local transaction. After reserve, afterWork gives the rest.
type plan struct {
	run   action
	save  *record
	reply *pb.Reply
}

func because(text string, isRetryable bool) *pb.Reason {
	return &pb.Reason{Code: "REFUSED", Text: text, Retryable: isRetryable}
}

func voted(response *pb.PrepareResponse) *pb.Reply {
	return &pb.Reply{Body: &pb.Reply_Prepare{Prepare: response}}
}

func settled(how pb.Settlement, why *pb.Reason) *pb.Reply {
	return &pb.Reply{Body: &pb.Reply_Settle{Settle: &pb.SettleResponse{Settlement: how, Reason: why}}}
}

func concluded(result []byte) *pb.Reply {
	response := &pb.OnePhaseResponse{Conclusion: pb.OnePhaseResponse_COMMITTED, Result: result}
	return &pb.Reply{Body: &pb.Reply_CommitOnePhase{CommitOnePhase: response}}
}

func fenced(why *pb.Reason) *pb.Reply {
	response := &pb.OnePhaseResponse{Conclusion: pb.OnePhaseResponse_FENCED, Reason: why}
	return &pb.Reply{Body: &pb.Reply_CommitOnePhase{CommitOnePhase: response}}
}

const tooOld = "the transaction is older than this participant's records"

// decide does no I/O. isExpired means that the transaction began before the horizon, so it cannot commit if it is unknown.
func decide(call kind, known record, isExpired bool) plan {
	switch call {
	case prepare:
		return onPrepare(known, isExpired)
	case commit:
		return onCommit(known)
	case rollback:
		return onRollback(known, isExpired)
	case byHand:
		return onByHand(known)
	}
	return onOnePhase(known, isExpired, call == fence)
}

func onPrepare(known record, isExpired bool) plan {
	vote := &pb.PrepareResponse{Vote: pb.Vote_REFUSED}
	switch known.state {
	case unknown:
		if !isExpired {
			return plan{run: reserve}
		}
		vote.Reason = because(tooOld, false)
	case prepared, done, committed:
		vote.Vote, vote.Result, vote.NoConfirm = pb.Vote_PREPARED, known.result, known.state == done
	case readOnly:
		vote.Vote = pb.Vote_READ_ONLY
	case refused:
		vote.Reason = known.reason
	case rolledBack, undone:
		vote.Reason = because("the branch was already rolled back", false)
	}
	return plan{reply: voted(vote)}
}

func onCommit(known record) plan {
	p := plan{reply: settled(pb.Settlement_DONE, nil)}
	switch known.state {
	case unknown:
		why := because("told to commit an unknown branch: it was never prepared, or its record was lost", false)
		p.reply = settled(pb.Settlement_HEURISTIC_HAZARD, why)
	case prepared:
		p.run, p.save = confirm, &record{state: committed, result: known.result}
	case refused, rolledBack, undone:
		p.reply = settled(pb.Settlement_HEURISTIC_ROLLBACK, because("told to commit a branch that refused or was rolled back", false))
	case readOnly, done, committed:
	}
	return p
}

func onRollback(known record, isExpired bool) plan {
	p := plan{reply: settled(pb.Settlement_DONE, nil)}
	switch known.state {
	case unknown, readOnly:
		// The record refuses a Prepare that comes late.
		if known.state == readOnly || !isExpired {
			p.save = &record{state: rolledBack}
		}
	case prepared:
		p.run, p.save = cancel, &record{state: rolledBack}
	case done:
		p.run, p.save = cancel, &record{state: undone}
	case committed:
		p.reply = settled(pb.Settlement_HEURISTIC_COMMIT, because("told to roll back a branch that was committed", false))
	case refused, rolledBack, undone:
	}
	return p
}

func onOnePhase(known record, isExpired, isFence bool) plan {
	p := plan{confirm, &record{state: committed}, concluded(nil)}
	if isFence {
		p = plan{cancel, &record{state: rolledBack}, fenced(because("the branch was fenced before it committed", true))}
	}
	switch known.state {
	case unknown:
		if isExpired {
			return plan{reply: fenced(because(tooOld, false))}
		} else if !isFence {
			return plan{run: reserve}
		}
		p.run = ""
	case readOnly:
		p.run = ""
	case refused:
		return plan{reply: fenced(known.reason)}
	case committed:
		return plan{reply: concluded(known.result)}
	case rolledBack, undone:
		return plan{reply: fenced(because("the branch was already rolled back or fenced", false))}
	case prepared, done:
	}
	return p
}

// onByHand replies COMMITTED if the service had done or undone the step as well.
func onByHand(known record) plan {
	switch known.state {
	case refused, rolledBack:
		return plan{reply: fenced(nil)}
	case committed, undone:
		return plan{reply: concluded(known.result)}
	case unknown, prepared, readOnly, done:
	}
	return plan{save: &record{state: rolledBack}, reply: fenced(because("people have finished the step", true))}
}

// afterWork takes the work's result as a record that is prepared, done, read-only or refused.
func afterWork(call kind, work record) (p plan) {
	if call == onePhase && work.state != refused {
		if work.state == prepared {
			p.run = confirm
		}
		work = record{state: committed, result: work.result}
	}
	p.save, p.reply = &work, decide(call, work, false).reply
	return p
}
