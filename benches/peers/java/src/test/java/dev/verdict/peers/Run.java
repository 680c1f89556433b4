package dev.verdict.peers;

import dev.verdict.jta.OutcomeUnknownException;
import jakarta.transaction.Status;
import jakarta.transaction.Synchronization;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.transaction.xa.XAResource;

/** Runs one sequence on one manager in the calling thread, and records what an application can see. */
final class Run {
    private static final List<String> STATUSES = List.of("ACTIVE", "MARKED", "PREPARED", "COMMITTED", "ROLLEDBACK",
            "UNKNOWN", "NONE", "PREPARING", "COMMITTING", "ROLLING_BACK");

    /**
     * One step.
     *
     * @param events what had happened to the transaction by the end of the step, such as the faults
     * @param ended the resources of the transaction, if the step ended it
     */
    record Seen(String before, List<String> events, String result, String after, List<String> callbacks,
            List<ScriptedResource> ended) {
        /** The outcomes are read now, since recovery may have settled them after the step. */
        Map<String, String> aspects() {
            List<String> due = callbacks.stream().filter(each -> each.startsWith("before")).toList();
            List<String> done = callbacks.stream().filter(each -> each.startsWith("after")).toList();
            Map<String, String> aspects = new LinkedHashMap<>();
            aspects.put("result", result);
            aspects.put("status", after);
            aspects.put("outcomes", join(ended.stream().map(each -> each.outcome().name())));
            aspects.put("beforeCompletion", join(due.stream().map(each -> each.split(" ")[1])));
            aspects.put("afterCompletion", join(done.stream().map(each -> each.split(" ")[1])));
            aspects.put("afterStatus", join(done.stream().map(each -> each.split(" ")[2]).distinct()));
            return aspects;
        }

        private static String join(Stream<String> parts) {
            String text = parts.collect(Collectors.joining(","));
            return text.isEmpty() ? "-" : text;
        }
    }

    private static final class Work {
        private final Map<String, ScriptedResource> resources = new LinkedHashMap<>();
        private final Map<String, XAResource> enlistable = new HashMap<>();
        private final List<String> events = new ArrayList<>();
        private int synchronizations;
    }

    private final Manager manager;
    private final Map<Transaction, Work> works = new HashMap<>();
    private final Deque<Transaction> suspended = new ArrayDeque<>();
    private final Queue<String> callbacks = new ConcurrentLinkedQueue<>();
    private Transaction lastEnded;

    Run(Manager manager) {
        this.manager = manager;
    }

    List<Seen> execute(List<Step> steps) throws SystemException {
        List<Seen> seen = new ArrayList<>();
        for (Step step : steps) {
            String before = STATUSES.get(manager.jta().getStatus());
            Transaction current = manager.jta().getTransaction();
            Work work = workOf(current);
            String result;
            try {
                result = String.valueOf(call(step, current, work));
            } catch (Exception error) {
                result = classify(error);
            }
            boolean ends = step.call() == Step.Call.COMMIT || step.call() == Step.Call.ROLLBACK;
            lastEnded = ends && current != null ? current : lastEnded;
            List<String> called = Stream.generate(callbacks::poll).takeWhile(Objects::nonNull).toList();
            List<String> events = Stream.concat(work.events.stream(),
                    work.resources.values().stream().map(ScriptedResource::fired)).filter(each -> !each.isEmpty())
                    .toList();
            seen.add(new Seen(before, events, result, STATUSES.get(manager.jta().getStatus()), called,
                    ends ? List.copyOf(work.resources.values()) : List.of()));
        }
        return seen;
    }

    private Work workOf(Transaction transaction) {
        return transaction == null ? new Work() : works.computeIfAbsent(transaction, key -> new Work());
    }

    /** The nearest class of the JDK or of the specification, which is what portable code catches. */
    private static String classify(Exception error) {
        Class<?> type = error.getClass();
        while (!type.getName().matches("(java|jakarta)\\..*") && type != OutcomeUnknownException.class) {
            type = type.getSuperclass();
        }
        return type.getSimpleName();
    }

    private Object call(Step step, Transaction current, Work work) throws Exception {
        switch (step.call()) {
            case BEGIN -> manager.jta().begin();
            case TIME_OUT -> timeOut();
            case COMMIT -> manager.jta().commit();
            case ROLLBACK -> manager.jta().rollback();
            case SET_ROLLBACK_ONLY -> manager.jta().setRollbackOnly();
            case RESUME -> manager.jta().resume(suspended.isEmpty() ? lastEnded : suspended.pop());
            case PUT -> manager.registry().putResource("key", "value");
            case SYNC -> current.registerSynchronization(listen("s" + ++work.synchronizations, step.detail(), work));
            case INTERPOSED -> manager.registry()
                    .registerInterposedSynchronization(listen("i" + ++work.synchronizations, step.detail(), work));
            case SUSPEND -> {
                Transaction transaction = manager.jta().suspend();
                return transaction != null && suspended.offerFirst(transaction);
            }
            case GET -> {
                return manager.registry().getResource("key");
            }
            case GET_ROLLBACK_ONLY -> {
                return manager.registry().getRollbackOnly();
            }
            case ENLIST -> {
                return enlist(current, step.resource(), step.detail());
            }
            case DELIST -> {
                work.events.add(step.detail());
                return current.delistResource(work.enlistable.get(step.resource()),
                        XAResource.class.getField(step.detail()).getInt(null));
            }
        }
        return "ok";
    }

    private Object enlist(Transaction transaction, String name, String fault) throws Exception {
        Work work = workOf(transaction);
        if (!work.resources.containsKey(name)) {
            ScriptedResource resource = new ScriptedResource(name, manager.prepared().get(name), fault);
            work.resources.put(name, resource);
            work.enlistable.put(name, manager.enlistable().apply(name, resource));
        }
        boolean isEnlisted = transaction.enlistResource(work.enlistable.get(name));
        return work.resources.get(name).hasSecondBranch() ? "secondBranch" : isEnlisted;
    }

    private void timeOut() throws Exception {
        manager.jta().setTransactionTimeout(3);
        manager.jta().begin();
        manager.jta().setTransactionTimeout(0);
        Transaction transaction = manager.jta().getTransaction();
        workOf(transaction).events.add("timeout");
        enlist(transaction, "a", "sound");
        transaction.registerSynchronization(listen("s0", "plain", workOf(transaction)));
        // No condition shows that a manager has done all that it does at a timeout.
        Thread.sleep(6000);
        for (int waits = 0; waits < 100 && transaction.getStatus() == Status.STATUS_ROLLING_BACK; waits++) {
            Thread.sleep(100);
        }
    }

    private Synchronization listen(String name, String behavior, Work work) {
        return new Synchronization() {
            @Override
            public void beforeCompletion() {
                callbacks.add("before " + name);
                if (!behavior.matches("plain|throwsAfter")) {
                    work.events.add(behavior);
                }
                switch (behavior) {
                    case "throwsBefore" -> throw new ArithmeticException();
                    case "marks" -> manager.registry().setRollbackOnly();
                    case "registers" ->
                        manager.registry().registerInterposedSynchronization(listen("i" + name, "plain", work));
                    default -> { }
                }
            }

            @Override
            public void afterCompletion(int status) {
                callbacks.add("after " + name + " " + STATUSES.get(status));
                if (behavior.equals("throwsAfter")) {
                    throw new ArithmeticException();
                }
            }
        };
    }
}
