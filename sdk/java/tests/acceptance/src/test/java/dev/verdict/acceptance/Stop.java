package dev.verdict.acceptance;

import java.util.List;

/** A place in the commit of a transfer. Its branches are bank, then the broker if there is one, then shop. */
enum Stop {
    BEFORE_PREPARE("before prepare bank"),
    AFTER_ONE_PREPARE("after prepare bank"),
    AFTER_ALL_PREPARES("after prepare shop"),
    AFTER_DECISION("before commit bank"),
    AFTER_ONE_COMMIT("after commit bank"),
    BEFORE_REPORT("after commit shop"),
    NEVER("");

    static final List<Stop> ALL = List.of(values()).subList(0, NEVER.ordinal());

    /** As {@link Observed} names it. */
    final String event;

    Stop(String event) {
        this.event = event;
    }

    boolean isDecided() {
        return compareTo(AFTER_DECISION) >= 0;
    }

    /** Which of these branches are prepared here. */
    List<String> prepared(List<String> branches) {
        return switch (this) {
            case BEFORE_PREPARE, BEFORE_REPORT, NEVER -> List.of();
            case AFTER_ONE_PREPARE -> branches.subList(0, 1);
            case AFTER_ALL_PREPARES, AFTER_DECISION -> branches;
            case AFTER_ONE_COMMIT -> branches.subList(1, branches.size());
        };
    }
}
