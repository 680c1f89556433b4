package dev.verdict.peers;

import jakarta.transaction.TransactionManager;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import javax.sql.DataSource;

/** Transfers on one manager. Each thread has its own two accounts, so none waits for a row. */
record Load(String name, TransactionManager manager, DataSource from, DataSource to) {
    static final int THREADS = 16;

    /** How long each transfer took, and how long all took. */
    record Turn(List<Long> nanos, double seconds) {
        static Turn merge(List<Turn> turns) {
            return new Turn(turns.stream().flatMap(turn -> turn.nanos.stream()).toList(),
                    turns.stream().mapToDouble(Turn::seconds).sum());
        }

        double rate() {
            return nanos.size() / seconds;
        }

        double p99Millis() {
            return nanos.stream().sorted().skip((nanos.size() - 1) * 99L / 100).findFirst().orElseThrow() / 1e6;
        }
    }

    Load withOneDatabase() {
        return new Load(name, manager, from, from);
    }

    Turn run(int seconds) throws Exception {
        long start = System.nanoTime();
        long end = start + TimeUnit.SECONDS.toNanos(seconds);
        List<Callable<List<Long>>> workers = IntStream.rangeClosed(1, THREADS)
                .<Callable<List<Long>>>mapToObj(account -> () -> transferUntil(end, account)).toList();
        ExecutorService threads = Executors.newFixedThreadPool(THREADS);
        try {
            List<Long> nanos = new ArrayList<>();
            for (Future<List<Long>> worker : threads.invokeAll(workers)) {
                nanos.addAll(worker.get());
            }
            return new Turn(nanos, (System.nanoTime() - start) / 1e9);
        } finally {
            threads.shutdown();
        }
    }

    private List<Long> transferUntil(long end, int account) throws Exception {
        List<Long> nanos = new ArrayList<>();
        for (long start = System.nanoTime(); start - end < 0; start = System.nanoTime()) {
            manager.begin();
            add(from, account, -1);
            add(to, THREADS + account, 1);
            manager.commit();
            nanos.add(System.nanoTime() - start);
        }
        return nanos;
    }

    private static void add(DataSource database, int account, long amount) throws SQLException {
        try (Connection connection = database.getConnection(); PreparedStatement update =
                connection.prepareStatement("UPDATE account SET balance = balance + ? WHERE id = ?")) {
            update.setLong(1, amount);
            update.setInt(2, account);
            update.executeUpdate();
        }
    }
}
