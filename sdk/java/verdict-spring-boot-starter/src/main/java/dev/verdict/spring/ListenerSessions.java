package dev.verdict.spring;

import java.util.HashMap;
import java.util.Map;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * A JMS listener's container offers its session to each {@code JmsTemplate} in its thread. A session from before a
 * transaction is no part of it, so it is hidden meanwhile, and the template takes one that is.
 */
final class ListenerSessions {
    /** Classes are compared by name, because an application need not have them. */
    private static final String HOLDER = "org.springframework.jms.listener.LocallyExposedJmsResourceHolder";
    private static final String POOL = "dev.verdict.jta.internal.jms.JmsPool";

    /** By their connection factories. */
    private final Map<Object, Object> hidden = new HashMap<>();

    void hide() {
        TransactionSynchronizationManager.getResourceMap().forEach((factory, holder) -> {
            if (factory.getClass().getName().equals(POOL) && holder.getClass().getName().equals(HOLDER)) {
                hidden.put(factory, holder);
            }
        });
        hidden.keySet().forEach(TransactionSynchronizationManager::unbindResource);
    }

    void restore() {
        hidden.forEach(TransactionSynchronizationManager::bindResource);
    }
}
