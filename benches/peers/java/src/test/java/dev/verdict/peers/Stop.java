package dev.verdict.peers;

/**
 * Where a commit of the bank is stopped. It has three branches: PostgreSQL, Artemis and MariaDB. The first and the last
 * are databases, so the proxy sees four calls: two to prepare, and two to commit.
 */
enum Stop {
    BEFORE_PREPARE("before prepare", 1, false),
    AFTER_ONE_PREPARE("after one prepare", 1, true),
    AFTER_ALL_PREPARES("after all prepares", 2, true),
    AFTER_DECISION("after the decision", 3, false),
    AFTER_ONE_COMMIT("after one commit", 3, true);

    final String label;
    /** The number of the call, from 1. */
    final int call;
    /** Whether the database gets that call. Its reply is dropped. */
    final boolean isDelivered;

    Stop(String label, int call, boolean isDelivered) {
        this.label = label;
        this.call = call;
        this.isDelivered = isDelivered;
    }

    boolean isDecided() {
        return call > 2;
    }
}
