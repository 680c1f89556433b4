package dev.verdict.spring;

import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.jta.internal.Proxies;
import feign.InvocationHandlerFactory.MethodHandler;
import jakarta.transaction.Transaction;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.util.Collections;
import java.util.Map;
import java.util.WeakHashMap;

/**
 * A call of a Feign client's method in a transaction. A circuit breaker comes between the method and its request. It
 * may send nothing, hide a failure behind a fallback, or send the request in another thread.
 *
 * <pre>
 *   proxy ──▶ invoke ──▶ circuit breaker ──▶ dispatch ──▶ client ──▶ noticeRequest, noticeReply
 * </pre>
 */
final class FeignMethodCall {
    private enum Progress { NEW, DISPATCHED, SENT, ANSWERED }

    private static final ThreadLocal<FeignMethodCall> CURRENT = new ThreadLocal<>();
    /** Only the array of arguments reaches the other thread. An entry outlives its call, as a late dispatch may. */
    private static final Map<Object[], FeignMethodCall> BY_ARGUMENTS = Collections.synchronizedMap(new WeakHashMap<>());

    private final VerdictTransactionManager manager;
    private final Transaction transaction;
    private final String service;
    private volatile Progress progress = Progress.NEW;
    /** Whether the method itself has thrown. Otherwise an error is the circuit breaker's. */
    private volatile boolean hasFailed;

    FeignMethodCall(VerdictTransactionManager manager, String service) {
        this.manager = manager;
        this.service = service;
        transaction = manager.getTransaction();
    }

    /** A client of a listed service may also have the application's own capability. */
    static boolean hasBegun(Object[] arguments) {
        return BY_ARGUMENTS.containsKey(arguments);
    }

    Object invoke(InvocationHandler next, Object proxy, Method method, Object[] arguments) throws Throwable {
        Object[] own = arguments == null ? new Object[0] : arguments.clone();
        BY_ARGUMENTS.put(own, this);
        // The methods that a default method calls are checked by themselves.
        Progress needed = method.isDefault() ? Progress.DISPATCHED : Progress.ANSWERED;
        try {
            Object result = runAsCurrent(() -> next.invoke(proxy, method, own));
            require(needed, "a fallback has replaced " + method.getName());
            return result;
        } catch (Exception | Error error) {
            // A failed request has its own record, which a repeat may clear. One that is given up may still succeed.
            if (!hasFailed) {
                OutgoingCall.giveUp(manager, service, method.getName() + " was given up (" + error + ")");
            }
            require(method.isDefault() ? Progress.DISPATCHED : Progress.SENT,
                    method.getName() + " sent no request (" + error.getClass().getName() + ")");
            throw error;
        }
    }

    private void require(Progress needed, String otherwise) {
        if (progress.compareTo(needed) < 0) {
            OutgoingCall.giveUp(manager, service, otherwise);
        }
    }

    static Object dispatch(MethodHandler next, Object[] arguments) throws Throwable {
        FeignMethodCall call = BY_ARGUMENTS.get(arguments);
        if (call == null) {
            return next.invoke(arguments);
        }
        call.progress = Progress.DISPATCHED;
        try {
            return call.runInTransaction(() -> next.invoke(arguments));
        } catch (Exception | Error error) {
            call.hasFailed = true;
            throw error;
        }
    }

    private Object runInTransaction(Proxies.Call work) throws Throwable {
        if (manager.getTransaction() == transaction) {
            return work.proceed();
        }
        manager.resume(transaction);
        try {
            return runAsCurrent(work);
        } finally {
            manager.suspend();
        }
    }

    private Object runAsCurrent(Proxies.Call work) throws Throwable {
        FeignMethodCall outer = CURRENT.get();
        CURRENT.set(this);
        try {
            return work.proceed();
        } finally {
            CURRENT.set(outer);
        }
    }

    static void noticeRequest() {
        advance(Progress.SENT);
    }

    static void noticeReply() {
        advance(Progress.ANSWERED);
    }

    private static void advance(Progress next) {
        if (CURRENT.get() != null) {
            CURRENT.get().progress = next;
        }
    }
}
