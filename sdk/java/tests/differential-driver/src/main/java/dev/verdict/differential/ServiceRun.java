package dev.verdict.differential;

import jakarta.transaction.RollbackException;
import jakarta.transaction.Synchronization;
import jakarta.transaction.SystemException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.springframework.transaction.PlatformTransactionManager;

/** The program runs in a called service. Its caller writes to the second database, and ends the transaction. */
final class ServiceRun extends SpringRun {
    private final Service service;
    private volatile CompletableFuture<Void> completed = CompletableFuture.completedFuture(null);
    private volatile RuntimeException failure;

    ServiceRun(Request request, Pools pools, PlatformTransactionManager jta, Service service) {
        super(request, pools, jta);
        this.service = service;
    }

    @Override
    void transact() {
        try {
            super.transact();
        } finally {
            // The service's hooks run in the background.
            completed.orTimeout(20, TimeUnit.SECONDS).join();
        }
    }

    @Override
    void runProgram() throws Exception {
        if (!request.isBranch()) {
            super.runProgram();
            return;
        }
        try {
            service.call(request.run(), () -> {
                watchCompletion();
                try {
                    runInTransaction(super::runProgram);
                } catch (RuntimeException error) {
                    failure = error;
                }
            });
        } catch (RuntimeException error) {
            throw failure == null ? error : failure;
        }
        // A read-only method's own error aborts nothing, so the caller decides. Any other has to fail the call.
        if (request.setup().isReadOnlyBy("definition") && isApplicationError(failure)) {
            throw failure;
        }
    }

    private static boolean isApplicationError(Throwable error) {
        return error != null && (error instanceof ApplicationError || isApplicationError(error.getCause()));
    }

    /** An ordinary synchronization is called after those of Spring. */
    private void watchCompletion() throws RollbackException, SystemException {
        completed = new CompletableFuture<>();
        pools.manager.getTransaction().registerSynchronization(new Synchronization() {
            @Override
            public void beforeCompletion() {
            }

            @Override
            public void afterCompletion(int status) {
                completed.complete(null);
            }
        });
    }
}
