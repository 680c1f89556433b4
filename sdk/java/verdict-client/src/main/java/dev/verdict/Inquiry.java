package dev.verdict;

import dev.verdict.v1.Ask;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.BranchInstruction;
import dev.verdict.v1.BranchesGrpc;
import dev.verdict.v1.InquireRequest;
import dev.verdict.v1.SettleRequest;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/** Settles the branches of one resource whose outcome does not come. */
final class Inquiry implements Runnable {
    private final Calls calls;
    private final RunningCalls running;
    private final String resource;
    private final Participant participant;
    private final CountDownLatch stopping;
    private final FailureLog failures = new FailureLog();
    private final InquirySchedule schedule = new InquirySchedule();

    Inquiry(Calls calls, RunningCalls running, String resource, Participant participant, CountDownLatch stopping) {
        this.calls = calls;
        this.running = running;
        this.resource = resource;
        this.participant = participant;
        this.stopping = stopping;
    }

    @Override
    public void run() {
        try {
            while (!stopping.await(1, TimeUnit.SECONDS)) {
                try {
                    sweep();
                    failures.recordSuccess(resource);
                } catch (Exception | LinkageError | AssertionError e) {
                    warn(resource, "could not inquire about the branches of " + resource, e);
                }
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    private void sweep() throws Exception {
        schedule.update(participant.listInDoubt(resource), Calls.nowMillis()).forEach((branch, heldMs) -> {
            if (stopping.getCount() > 0) {
                settle(branch, heldMs);
            }
        });
    }

    private void settle(BranchId branch, long heldMs) {
        UUID xid = Xids.fromBytes(branch.getXid());
        InquireRequest request = InquireRequest.newBuilder().setBranch(branch).setHeldMs(heldMs).build();
        BranchInstruction reply;
        try {
            reply = calls.call(BranchesGrpc.getInquireMethod(), request, xid);
        } catch (RefusedException e) {
            // The other branches may still be settled.
            String name = "branch " + branch.getNumber() + " of " + xid + " at " + resource;
            warn(branch, "could not inquire about " + name, e);
            return;
        }
        failures.recordSuccess(branch);
        schedule.postpone(branch, Calls.nowMillis() + reply.getRetryAfterMs());
        SettleRequest outcome =
                SettleRequest.newBuilder().setStamp(reply.getStamp()).setBranch(branch).setResource(resource).build();
        // A failure is logged where it happens, and the next sweep finds the branch again.
        if (reply.getInstruction() == BranchInstruction.Instruction.COMMIT) {
            running.submit(Ask.newBuilder().setCommit(outcome).build(), ignored -> { });
        } else if (reply.getInstruction() == BranchInstruction.Instruction.ROLLBACK) {
            running.submit(Ask.newBuilder().setRollback(outcome).build(), ignored -> { });
        }
    }

    private void warn(Object subject, String event, Throwable error) {
        if (stopping.getCount() > 0) {
            failures.recordFailure(subject, event + ", will retry", error);
        }
    }
}
