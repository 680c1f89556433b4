package dev.verdict.jta;

import dev.verdict.jta.internal.AfterReply;
import dev.verdict.jta.internal.AfterReply.Need;
import jakarta.transaction.Synchronization;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.stream.Stream;

/** The synchronizations of a transaction, in the order that JTA prescribes. */
final class Synchronizations {
    private static final Logger LOG = System.getLogger(Synchronizations.class.getName());

    private final List<Synchronization> ordinary = new ArrayList<>();
    private final List<Synchronization> interposed = new ArrayList<>();
    private int calledOrdinary;
    private int calledInterposed;

    synchronized void add(Synchronization synchronization, boolean isInterposed) {
        (isInterposed ? interposed : ordinary).add(Objects.requireNonNull(synchronization));
    }

    /** The next one whose {@code beforeCompletion} is due, or null. Each may add further ones. */
    synchronized Synchronization next() {
        if (calledOrdinary < ordinary.size()) {
            return ordinary.get(calledOrdinary++);
        }
        return calledInterposed < interposed.size() ? interposed.get(calledInterposed++) : null;
    }

    private synchronized List<Synchronization> list() {
        return Stream.concat(interposed.stream(), ordinary.stream()).toList();
    }

    Need needAfterReply() {
        return list().stream().map(each -> each instanceof AfterReply known ? known.need() : Need.OUTCOME)
                .max(Comparator.naturalOrder()).orElse(Need.NOTHING);
    }

    void afterCompletion(UUID xid, int status) {
        for (Synchronization each : list()) {
            try {
                each.afterCompletion(status);
            } catch (RuntimeException | Error error) {
                LOG.log(Level.WARNING, "a synchronization failed after transaction " + xid + " had ended", error);
            }
        }
    }
}
