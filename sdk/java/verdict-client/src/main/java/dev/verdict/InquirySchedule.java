package dev.verdict;

import dev.verdict.v1.BranchId;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** When to ask for the outcome of each branch in doubt. */
final class InquirySchedule {
    /** Longer than most transactions take, to avoid unnecessary calls. */
    private static final long INQUIRE_AFTER_MS = 3000;

    private record Times(long firstSeenMs, long dueMs) {
    }

    private Map<BranchId, Times> branches = Map.of();

    /** Takes all branches in doubt. Returns those that are due, with the time for which they have been held. */
    Map<BranchId, Long> update(List<BranchId> inDoubt, long nowMs) {
        Map<BranchId, Times> seen = new LinkedHashMap<>();
        Map<BranchId, Long> due = new LinkedHashMap<>();
        for (BranchId branch : inDoubt) {
            Times times = branches.getOrDefault(branch, new Times(nowMs, nowMs + INQUIRE_AFTER_MS));
            seen.put(branch, times);
            if (nowMs >= times.dueMs()) {
                due.put(branch, nowMs - times.firstSeenMs());
            }
        }
        branches = seen;
        return due;
    }

    void postpone(BranchId branch, long untilMs) {
        branches.put(branch, new Times(branches.get(branch).firstSeenMs(), untilMs));
    }
}
