package dev.verdict.peers;

import java.io.PrintStream;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.logging.Level;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import javax.sql.DataSource;

/** What the drivers of all managers share: the load, its SQL and its report. */
final class ClosedLoad {
    /** The application of one manager. */
    interface Bank {
        /** Returns what the bank has paid to the shop. The measurement ends at the time {@code end}. */
        int transfer(int thread, long end) throws Exception;

        /** The service's part of a transfer. */
        void credit(Shop.Request request) throws Exception;
    }

    private record Run(long began, long ended, int moved) {
    }

    private ClosedLoad() {
    }

    /** Prints one line of JSON and exits. With {@code --serve}, it is the shop's service instead. */
    static void run(Options options, Callable<Bank> start) {
        Logger.getLogger("").setLevel(Level.WARNING);
        // Atomikos greets on the standard output.
        PrintStream result = System.out;
        System.setOut(System.err);
        int status = 0;
        try {
            Bank bank = start.call();
            if (!options.get("--serve").isEmpty()) {
                Shop.serve(options, bank);
                return;
            }
            result.println(measure(options, bank));
        } catch (Exception error) {
            error.printStackTrace();
            status = 1;
        }
        // The peers leave threads that would keep the JVM alive.
        System.exit(status);
    }

    static void add(DataSource database, int account, long amount) throws SQLException {
        try (Connection connection = database.getConnection(); PreparedStatement update =
                connection.prepareStatement("UPDATE account SET balance = balance + ? WHERE id = ?")) {
            update.setLong(1, amount);
            update.setInt(2, account);
            update.executeUpdate();
        }
    }

    private static String measure(Options options, Bank bank) throws Exception {
        long start = System.nanoTime() + options.nanos("--warm-up");
        long end = start + options.nanos("--duration");
        List<Callable<List<Run>>> tellers = IntStream.range(0, options.threads())
                .<Callable<List<Run>>>mapToObj(thread -> () -> transferUntil(end, bank, thread)).toList();
        List<Run> runs = new ArrayList<>();
        for (Future<List<Run>> teller : Executors.newFixedThreadPool(options.threads()).invokeAll(tellers)) {
            runs.addAll(teller.get());
        }
        long[] times = runs.stream().filter(run -> start < run.ended && run.ended <= end)
                .mapToLong(run -> run.ended - run.began).sorted().toArray();
        return String.format(Locale.ROOT,
                "{\"rate\": %f, \"failed\": 0, \"total\": %d, \"moved\": %d, \"latency_ms\": {\"p99\": %f}}",
                1e9 * times.length / (end - start), runs.size(), runs.stream().mapToInt(Run::moved).sum(),
                times.length == 0 ? 0 : times[(int) (times.length * 0.99)] / 1e6);
    }

    private static List<Run> transferUntil(long end, Bank bank, int thread) throws Exception {
        List<Run> runs = new ArrayList<>();
        for (long began = System.nanoTime(); began < end; began = System.nanoTime()) {
            int moved = bank.transfer(thread, end);
            runs.add(new Run(began, System.nanoTime(), moved));
        }
        return runs;
    }
}
