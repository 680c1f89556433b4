package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.Libraries;
import dev.verdict.spring.internal.SpringInternals;
import java.util.List;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.transaction.jta.JtaTransactionManager;

/** What the transports of calls have in common. */
final class Calls {
    private Calls() {
    }

    /** Registers the listeners first, so that they run before Hibernate closes the sessions of their entities. */
    static IncomingCall join(VerdictTransactionManager manager, Function<String, List<String>> headers) {
        IncomingCall call = IncomingCall.join(manager, headers);
        try {
            if (call.refusal().isEmpty()) {
                DeferredListeners.of(manager.synchronizationRegistry());
                manager.synchronizationRegistry().putResource(IncomingCall.class, call);
                // Verdict's pools ask the resource with this key outside of methods.
                manager.synchronizationRegistry().putResource(BooleanSupplier.class,
                        (BooleanSupplier) SpringInternals::isBeginningLocalTransaction);
                if (Libraries.HAS_HIBERNATE && !BoundEntityManagers.holders().isEmpty()) {
                    HibernateSetup.enterCallWithBound();
                }
            }
        } catch (IllegalStateException timedOut) {
            call.setRollbackOnly(timedOut.getMessage());
        }
        return call;
    }

    static String describeMissingTransaction(String target) {
        return "did not call " + target + ", because the thread " + Thread.currentThread().getName()
                + " has no transaction: make the call in the thread of a @Transactional method, or use the optional "
                + "interceptor if the service may commit by itself";
    }

    static void requireStartersManager(ObjectProvider<JtaTransactionManager> spring) {
        if (!(spring.getIfUnique() instanceof SpringTransactionManager starters)) {
            throw new IllegalStateException("remove your transaction manager bean: a service that joins the "
                    + "transactions of its callers needs the starter's, or afterCommit would run before the outcome");
        }
        if (Libraries.HAS_JPA && !starters.isPlain()) {
            throw new IllegalStateException("set verdict.compatibility=plain: in its caller's transaction, a service "
                    + "cannot share the request's entities with its listeners, as other JTA managers do");
        }
    }
}
