package dev.verdict.jta;

/** What recovery reports when it has to settle a prepared branch that an {@code xa} resource no longer has. */
public enum MissingBranch {
    /** The application has most likely settled it and died before its report. The cluster logs these cases. */
    PRESUME_DONE,
    /** It is not known how the branch ended. The cluster keeps the transaction for an operator. */
    HAZARD
}
