package dev.verdict.jta;

import javax.transaction.xa.XAResource;

/**
 * A connection with which the transaction manager lists and settles prepared branches.
 *
 * @param owner closed after an error, and with the transaction manager
 */
public record RecoveryConnection(XAResource resource, AutoCloseable owner) {
    /** Opens connections that the application does not use. */
    @FunctionalInterface
    public interface Factory {
        RecoveryConnection open() throws Exception;
    }
}
