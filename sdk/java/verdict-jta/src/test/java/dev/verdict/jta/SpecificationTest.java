package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.Await;
import jakarta.transaction.InvalidTransactionException;
import jakarta.transaction.NotSupportedException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.Synchronization;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import jakarta.transaction.TransactionSynchronizationRegistry;
import jakarta.transaction.UserTransaction;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;
import org.junit.jupiter.api.Test;

/** The rules of Jakarta Transactions for UserTransaction, TransactionManager and the registry. */
class SpecificationTest extends ScriptedBase {
    @Test
    void callsWithoutTransaction() {
        UserTransaction user = manager;
        TransactionSynchronizationRegistry registry = manager.synchronizationRegistry();
        assertThrows(IllegalStateException.class, user::commit);
        assertThrows(IllegalStateException.class, user::rollback);
        assertThrows(IllegalStateException.class, user::setRollbackOnly);
        assertThrows(SystemException.class, () -> user.setTransactionTimeout(-1));
        assertThrows(IllegalStateException.class, () -> registry.putResource("key", 1));
        assertThrows(IllegalStateException.class, registry::getRollbackOnly);
        assertEquals(Status.STATUS_NO_TRANSACTION, registry.getTransactionStatus());
        assertNull(registry.getTransactionKey());
        assertNull(manager.suspend());
    }

    @Test
    void transactionsDoNotNestOrEndTwice() throws Exception {
        begin();
        Transaction transaction = manager.getTransaction();
        assertThrows(NotSupportedException.class, manager::begin);
        assertEquals(Status.STATUS_ACTIVE, manager.getStatus());
        assertEquals("returns", commit());
        assertThrows(IllegalStateException.class, manager::commit);
        assertThrows(IllegalStateException.class, transaction::commit);
        assertThrows(IllegalStateException.class, transaction::rollback);
        assertThrows(IllegalStateException.class, transaction::setRollbackOnly);
        assertThrows(IllegalStateException.class, () -> transaction.enlistResource(first));
        assertThrows(InvalidTransactionException.class, () -> manager.resume(transaction));
        assertEquals(List.of("before", "after 3"), events);
    }

    @Test
    void markedTransactionOnlyRollsBack() throws Exception {
        begin(first);
        manager.setRollbackOnly();
        manager.setRollbackOnly();
        assertTrue(manager.synchronizationRegistry().getRollbackOnly());
        Transaction transaction = manager.getTransaction();
        assertThrows(RollbackException.class, () -> transaction.enlistResource(second));
        assertThrows(RollbackException.class, () -> transaction.registerSynchronization(recorder("x", () -> { })));
        assertEquals("RollbackException", commit());
        assertCalls("start fail rollback", a);
        assertEquals(List.of("after 4"), events);
    }

    @Test
    void synchronizationsRunInOrderAndMayEnlist() throws Exception {
        TransactionSynchronizationRegistry registry = manager.synchronizationRegistry();
        manager.begin();
        Transaction transaction = manager.getTransaction();
        registry.registerInterposedSynchronization(recorder("I", () -> {
            transaction.enlistResource(first);
            registry.registerInterposedSynchronization(recorder("J", () -> { }));
        }));
        transaction.registerSynchronization(
                recorder("A", () -> transaction.registerSynchronization(recorder("B", () -> { }))));
        assertEquals("returns", commit());
        assertEquals("beforeA beforeB beforeI beforeJ afterI 3 afterJ 3 afterA 3 afterB 3", String.join(" ", events));
        assertCalls("start end onePhase", a);
    }

    @Test
    void failingSynchronizationRollsBack() throws Exception {
        begin(first);
        manager.synchronizationRegistry().registerInterposedSynchronization(new Synchronization() {
            @Override
            public void beforeCompletion() {
                manager.setRollbackOnly();
                throw new ArithmeticException();
            }

            @Override
            public void afterCompletion(int status) {
                throw new ArithmeticException();
            }
        });
        assertInstanceOf(ArithmeticException.class, assertThrows(RollbackException.class, manager::commit).getCause());
        assertEquals(List.of("before", "after 4"), events);
        assertCalls("start fail rollback", a);
    }

    @Test
    void suspendChangesOnlyTheThread() throws Exception {
        TransactionSynchronizationRegistry registry = manager.synchronizationRegistry();
        UUID outer = begin(first);
        registry.putResource("key", 1);
        Transaction suspended = manager.suspend();
        assertNotEquals(outer, begin(second));
        assertNull(registry.getResource("key"));
        assertThrows(IllegalStateException.class, () -> manager.resume(suspended));
        manager.rollback();
        manager.resume(suspended);
        assertEquals(1, registry.getResource("key"));
        assertEquals("returns", commit());
        assertCalls("start end onePhase", a);
    }

    @Test
    void suspendedTransactionCommitsWithItsOwnContext() throws Exception {
        begin(first);
        Transaction outer = manager.getTransaction();
        outer.registerSynchronization(recorder("X", () -> assertSame(outer, manager.getTransaction())));
        manager.suspend();
        UUID inner = begin();
        outer.commit();
        assertEquals(inner, manager.synchronizationRegistry().getTransactionKey());
        manager.rollback();
    }

    @Test
    void branchesAreResumedButNeverJoined() throws Exception {
        begin(first, first);
        Transaction transaction = manager.getTransaction();
        Xid firstBranch = a.last;
        assertFalse(transaction.delistResource(second, XAResource.TMSUCCESS));
        assertTrue(transaction.delistResource(first, XAResource.TMSUSPEND));
        transaction.enlistResource(first);
        transaction.delistResource(first, XAResource.TMSUCCESS);
        transaction.enlistResource(first);
        assertNotEquals(firstBranch, a.last);
        assertCalls("start suspend resume end start", a);
        transaction.delistResource(first, XAResource.TMFAIL);
        assertEquals("RollbackException", commit());
    }

    @Test
    void unregisteredResourceIsRefused() throws Exception {
        begin();
        SystemException error = assertThrows(SystemException.class, () -> manager.getTransaction().enlistResource(a));
        assertTrue(error.getMessage().contains("register("));
        assertEquals("RollbackException", commit());
        assertCalls("", a);
    }

    @Test
    void timeoutRollsBackAndKeepsTheThread() throws Exception {
        manager.setTransactionTimeout(1);
        begin(first);
        Await.until("it is rolled back", () -> manager.getStatus() == Status.STATUS_ROLLEDBACK);
        assertCalls("start fail rollback", a);
        assertThrows(NotSupportedException.class, manager::begin);
        assertTrue(assertThrows(RollbackException.class, manager::commit).getMessage().contains("timed out"));
        assertEquals(List.of("after 4"), events);
        assertNull(manager.getTransaction());
    }

    @Test
    void timeoutStopsWhenPrepareStarts() throws Exception {
        startManager(settings -> settings.defaultTimeout(Duration.ofMillis(500)));
        a.script.put("prepare", () -> Thread.sleep(700));
        begin(first, second);
        assertEquals("returns", commit());
    }

    @Test
    void rollbackFromAnotherThreadLeavesTheOwnerAssociated() throws Exception {
        begin(first);
        JtaTransaction transaction = manager.current();
        CompletableFuture.runAsync(transaction::rollback).join();
        assertEquals(Status.STATUS_ROLLEDBACK, manager.getStatus());
        assertEquals("RollbackException", commit());
        assertEquals(List.of("after 4"), events);
    }
}
