package dev.verdict.jta;

import java.util.Objects;
import javax.transaction.xa.XAResource;

/** A resource of the kind {@code xa}. This instance takes part in its recovery. */
public final class RegisteredResource {
    private final XaRecovery recovery;

    RegisteredResource(XaRecovery recovery) {
        this.recovery = recovery;
    }

    /** Returns what {@link jakarta.transaction.Transaction#enlistResource} accepts in the place of the argument. */
    public XAResource wrap(XAResource resource) {
        return new NamedResource(recovery.name(), Objects.requireNonNull(resource), recovery);
    }
}
