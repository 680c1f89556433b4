package dev.verdict.spring;

import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.Proxies;
import jakarta.transaction.InvalidTransactionException;
import jakarta.transaction.Transaction;
import java.io.IOException;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.transaction.IllegalTransactionStateException;

/**
 * Work that a transaction gives to a circuit breaker of Spring Cloud, as the clients of {@code @ImportHttpServices} do.
 * It runs in another thread, where a call to a listed service would commit by itself. So such a call, and nothing else
 * in that thread, resumes the transaction.
 */
final class CircuitBreakerRun {
    @FunctionalInterface
    interface Call<R> {
        R send() throws IOException;
    }

    private static final String TOO_LATE = "its circuit breaker has stopped waiting for it";
    private static final ThreadLocal<CircuitBreakerRun> CURRENT = new ThreadLocal<>();

    private final VerdictTransactionManager manager;
    private final Transaction transaction;
    /** Null until the work calls a listed service. */
    private volatile String called;
    private volatile boolean hasWorkEnded;
    private volatile boolean hasBreakerReturned;

    private CircuitBreakerRun(VerdictTransactionManager manager, Transaction transaction) {
        this.manager = manager;
        this.transaction = transaction;
    }

    /** Returns a proxy of a CircuitBreakerFactory. */
    static Object watch(Object factory, Supplier<VerdictTransactionManager> manager) {
        return Proxies.around(factory, "create"::equals,
                create -> Proxies.around(create.proceed(), "run"::equals, run -> intercept(manager.get(), run)));
    }

    private static Object intercept(VerdictTransactionManager manager, MethodInvocation call) throws Throwable {
        Transaction transaction = manager.getTransaction();
        // One circuit breaker may run within another.
        if (transaction == null && CURRENT.get() != null) {
            return CURRENT.get().follow(call);
        }
        if (transaction == null) {
            return call.proceed();
        }
        CircuitBreakerRun run = new CircuitBreakerRun(manager, transaction);
        Supplier<?> work = (Supplier<?>) call.getArguments()[0];
        call.getArguments()[0] = (Supplier<?>) () -> {
            try {
                return work.get();
            } finally {
                run.hasWorkEnded = true;
            }
        };
        try {
            return run.follow(call);
        } finally {
            run.hasBreakerReturned = true;
            if (run.called != null && !run.hasWorkEnded) {
                OutgoingCall.giveUp(manager, run.called, TOO_LATE);
            }
        }
    }

    private Object follow(MethodInvocation call) throws Throwable {
        Supplier<?> work = (Supplier<?>) call.getArguments()[0];
        Thread caller = Thread.currentThread();
        call.getArguments()[0] = (Supplier<?>) () -> {
            // In the caller's thread, work without a transaction has suspended it on purpose.
            if (Thread.currentThread() == caller) {
                return work.get();
            }
            CircuitBreakerRun outer = CURRENT.get();
            CURRENT.set(this);
            try {
                return work.get();
            } finally {
                CURRENT.set(outer);
            }
        };
        return call.proceed();
    }

    /** Sends the call in the transaction that has given its work to this thread, if there is one. */
    static <R> R send(String service, Call<R> call) throws IOException {
        CircuitBreakerRun run = CURRENT.get();
        return run == null || run.manager.getTransaction() != null ? call.send() : run.resumeFor(service, call);
    }

    private <R> R resumeFor(String service, Call<R> call) throws IOException {
        called = service;
        try {
            manager.resume(transaction);
        } catch (InvalidTransactionException ended) {
            throw new IllegalTransactionStateException("did not call " + service + ": " + TOO_LATE, ended);
        }
        try {
            if (hasBreakerReturned) {
                OutgoingCall.giveUp(manager, service, TOO_LATE);
            }
            return call.send();
        } finally {
            manager.suspend();
        }
    }
}
