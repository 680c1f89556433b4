package dev.verdict;

import java.util.Map;
import java.util.UUID;

/**
 * What a handler is told about its branch.
 *
 * @param payload what the client has added the branch with
 * @param isStep whether it is a step of a saga. It is false in the confirm and cancel that follow an outcome.
 * @param results what the steps before it have returned, by their numbers. In confirm, cancel and undo: its own result.
 */
public record BranchCall(
        UUID xid, int number, String resource, Payload payload, boolean isStep, Map<Integer, Payload> results) {
    /** The same in every call about this branch, so it can be the idempotency key for other services. */
    public String id() {
        return xid + "/" + Integer.toUnsignedString(number);
    }

    /** In confirm, cancel and undo: what this branch has returned. */
    public Payload result() {
        return results.getOrDefault(number, Payload.EMPTY);
    }
}
